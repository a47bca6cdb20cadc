"""Entry point. Shell completion runs through it, so every import except `sys` is lazy."""

import sys


def main() -> int:
    """Handle `--version` and `__complete` directly, and pass any other command line to the app."""
    _open_missing_stdio()
    argv = sys.argv[1:]
    if argv[:1] == ["__complete"]:
        from exo_cli.completion.candidates import run_completion

        return run_completion(argv[1:], _list_plugin_commands)
    if argv == ["--version"]:
        import os

        from exo_cli import __version__

        try:
            os.write(1, f"exo {__version__}\n".encode())
        except OSError:
            pass  # fall through so that the app reports the write error
        else:
            return 0

    import gc
    import signal

    # Let Ctrl-C kill the process without a traceback during imports. The app restores the handler.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.disable()  # The imported modules live until exit, so no collection needs to scan them.
    from exo_cli.app import main as app

    gc.freeze()
    gc.enable()
    return app(argv)


def _open_missing_stdio() -> None:
    """Open /dev/null on any closed standard stream, so that no socket or file takes its descriptor.

    Writes to a closed stderr are discarded. A closed stdout is opened read-only so that writes still fail.
    """
    import os

    for fd, flags in enumerate((os.O_RDONLY, os.O_RDONLY, os.O_WRONLY)):  # stdin, stdout, stderr
        try:
            os.fstat(fd)
        except OSError:
            # `open` returns the lowest free descriptor, which is this one. Executable plugins must inherit it.
            os.set_inheritable(os.open(os.devnull, flags), True)
    if sys.stdin is None:
        sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115


def _list_plugin_commands() -> list[tuple[str, str]]:
    """Return the name and summary of each active plugin, for shell completion."""
    from exo_cli import plugins

    return [
        (plugin.name, plugin.summary)
        for plugin in plugins.discover_plugins(cached=False)
        if plugin.status == plugins.ACTIVE
    ]


if __name__ == "__main__":
    raise SystemExit(main())
