"""Random addresses, hosts, paths and secrets in the forms of Linux, macOS and Windows, and errors that quote them."""

import ipaddress
import json
import re
import shlex
import string

CAUSES = ("Connection refused", "Permission denied", "CUDA error: out of memory", "unknown model architecture")
HOSTS = (
    "{w}.local", "{W}s-MacBook-{W}.local", "{w}.{w}.de", "{w}.{w}.co.uk", "{w}.tail{w}.ts.net", "{w}.fritz.box",
    "DESKTOP-{U}", "{U}.{U}.CORP", "{w}-1.{w}.io", "{w}.{w}.cloud",
)  # fmt: skip
PATHS = (
    "/home/{w}/{w}/{w}.gguf", "~/{w}/{w}", "~{w}/{w}", "../{w}/{w}.bin", "$HOME/{w} {w}/{w}", "/media/{w}/{W} {W}",
    "/Users/{w}/Library/Application Support/{w}/{w}", "/Volumes/{W}'s {w} {w}/{w} {w}.gguf", "/srv/{w}é{w}/{w}",
    r"/Users/{w}/{w}\ {w}", "/mnt/c/Users/{W} {W}/{w}", r"C:\Users\{W} {W}\{w}\{w}.gguf", r"C:\Users\{W} {W}",
    r"D:\Program Files (x86)\{w}\{w}.dll", "C:/Users/{w}/{w}", r"\\{w}\{w} {w}\{w}", r"\\wsl$\{w}\home\{w}",
    r"%USERPROFILE%\{w}\{w}", r"{U}\{W}", "file:///Users/{w}/{w}%20{w}", "unix:/run/{w}/{w}.sock", "{w}:/{w}/{w}",
    r"C:\Users\{w}\OneDrive - {W} {W}\{w}", "/{w}/{w}:/{w}/{w}", "/{w}/{w}={w}/{w},{w}",
)  # fmt: skip
SECRETS = (
    "hf_{k}", "sk-ant-{k}", "ghp_{k}", "AKIA{U}{U}", "eyJ{k}.{k}.{w}", "{k}{k}", "{k}/{w}+{k}==", "--api-key {w}",
    "--password='{w} {w}'", "Authorization: Bearer {w}", "Authorization: Basic {k}", "x-api-key: {w}", "token: {w}",
    "export HF_TOKEN={w}", '$env:OPENAI_API_KEY = "{w}"', "set PASSWORD={w}!{w}", '"apiKey": "{w}"', "Pwd={w}",
    "Incorrect API key provided: {w}", "Cookie: session={w}", "['--api-key', '{w}']", "{w}:{w}@{w}",
)  # fmt: skip
ADDRESSES = (
    "{4}", "{4}:7101", "{4}.7101", "{4}/24", "::ffff:{4}", "{6}", "[{6}]:25020", "{6}:25020", "{6}/64", "{6}%en0",
    "[{6}%12]:80", "addr:{6}", "('{6}', 7101, 0, 0)", "{m}", "{h}", "{h}:443", "{w}:7101", "{w}@{h}", "{w}@{w}",
    "('{w}', 7101)", "host='{w}'", "https://{w}:{w}@{h}/{w}?{w}={w}#{w}", "tls+tcp://[{6}]:7101", "HTTP://{w}/{w}",
    "socks5h://{w}:{w}@{4}:1080", "smb://{w}/{w}",
)  # fmt: skip
MESSAGES = ("{cause}: {value}", "cannot use {value}: {cause}", "{cause} ({value}).", "x={value}, {cause}")


class PrivateValues:
    """Generates values, and remembers each of their random parts."""

    def __init__(self, rng):
        self.rng, self.patterns = rng, []

    def word(self, alphabet=string.ascii_lowercase, length=8):
        word = "".join(self.rng.choices(alphabet, k=length))
        self.patterns += (word[:6], word[-6:])
        return word

    def ipv4(self):
        octets = [str(self.rng.randint(11, 223)) for _ in range(4)]
        self.patterns += (rf"\b{octets[0]}\.{octets[1]}\b", rf"\b{octets[2]}\.{octets[3]}\b")
        return ".".join(octets)

    def ipv6(self):
        rng = self.rng
        choices = ("0", str(rng.randint(1000, 6999)), f"{rng.randint(0xA00, 0xFFFF):x}")
        groups = ["2001", "db8", *(rng.choice(choices) for _ in range(5)), f"{rng.randint(0x1000, 0xFFFF):x}"]
        self.patterns += (rf"\b0?{group}:|(?<!\"):0?{group}\b" for group in groups if group != "0")
        address = ipaddress.IPv6Address(":".join(groups))
        return rng.choice([address.compressed, address.exploded, address.compressed.upper()])

    def mac(self):
        address = self.rng.randbytes(6).hex(self.rng.choice(":-"))
        self.patterns += (address[:8], address[-8:])
        return address

    def host(self):
        return self.fill(HOSTS)

    def fill(self, templates):
        makers = {"w": self.word, "4": self.ipv4, "6": self.ipv6, "m": self.mac, "h": self.host}
        makers |= {"W": lambda: self.word().title(), "U": lambda: self.word().upper()}
        makers["k"] = lambda: self.word(string.ascii_letters + string.digits, 20)
        return re.sub(r"\{(\w)\}", lambda match: makers[match[1]](), self.rng.choice(templates))

    def message(self):
        templates = self.rng.choice([PATHS, SECRETS, ADDRESSES])
        quotes = [str, str, ascii, json.dumps, *([shlex.quote] if templates is PATHS else [])]
        value = self.rng.choice(quotes)(self.fill(templates))
        return self.rng.choice(MESSAGES).format(cause=self.rng.choice(CAUSES), value=value)

    def find_leaks(self, text):
        """Return each surviving part with its surroundings."""
        matches = re.finditer("|".join(self.patterns).lower(), text.lower())
        return [text[max(0, match.start() - 60) : match.end() + 20] for match in matches]
