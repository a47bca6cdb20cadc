#!/bin/sh
# Run pytest with the given arguments on emulated aarch64 CPUs, using qemu-user, conda-forge's Python and the locked
# aarch64 wheels. It needs a Debian host and micromamba but not root, and installs everything in build/arm (1.5 GB).
#
# CPUS selects from dotprod (Neoverse N1), i8mm (Neoverse V1) and neon (Cortex-A72, which has no int8 dot product).
set -eu
cd "$(dirname "$0")/.."

arm=$PWD/build/arm

# unpack_debian_packages ARCHITECTURE DIRECTORY PACKAGE...: download from the host's apt sources, with dependencies.
unpack_debian_packages() {
    architecture=$1 directory=$2 state=$arm/apt
    shift 2
    mkdir -p "$state/lists/partial" "$state/archives/partial" "$directory"
    : >"$state/status"
    private_apt update
    private_apt install --download-only --no-install-recommends "$@"
    for package in "$state"/archives/*.deb; do
        dpkg-deb --extract "$package" "$directory"
    done
    rm -rf "$state"
}

private_apt() {
    apt-get -qq -o Dir::State="$state" -o Dir::State::status="$state/status" -o Dir::Cache="$state" \
        -o APT::Architecture="$architecture" -o APT::Architectures="$architecture" -o Debug::NoLocking=1 "$@"
}

install_emulator() {
    unpack_debian_packages "$(dpkg --print-architecture)" "$arm/qemu" qemu-user-static
    find "$arm/qemu/usr/bin" -name 'qemu-*' ! -name qemu-aarch64 ! -name qemu-aarch64-static -delete
    unpack_debian_packages arm64 "$arm/root" libatomic1 libgomp1 libstdc++6
    [ -e "$arm/root/lib" ] || ln -s usr/lib "$arm/root/lib"
}

# write_launcher NAME PROGRAM: a script that emulates PROGRAM, so that subprocesses work without binfmt_misc.
write_launcher() {
    cat >"$arm/venv/bin/$1" <<END
#!/bin/sh
exec "$arm/qemu/usr/bin/qemu-aarch64-static" -L "$arm/root" -0 "\$0" "$2" "\$@"
END
    chmod +x "$arm/venv/bin/$1"
}

install_python() {
    version=$(cat .python-version)
    micromamba create --quiet --yes --root-prefix "$PWD/build/micromamba" --prefix "$arm/python" \
        --override-channels --channel conda-forge --platform linux-aarch64 --no-pyc "python=$version"
    site=$arm/venv/lib/python$version/site-packages
    sh tools/uv.sh pip install --quiet --python .venv/bin/python --target "$site" \
        --python-platform aarch64-manylinux_2_35 --only-binary :all: --require-hashes --no-deps -r requirements/lock.txt
    sh tools/uv.sh pip install --quiet --python .venv/bin/python --target "$site" --no-deps --editable .
    mkdir -p "$arm/venv/bin"
    echo "home = $arm/python/bin" >"$arm/venv/pyvenv.cfg"
    write_launcher python "$arm/python/bin/python$version"
    write_launcher patchelf "$site/bin/patchelf"
}

# LLVM and exo read a CPU's model and features from /proc/cpuinfo, for which qemu would show the host's.
select_cpu() {
    features="fp asimd crc32 cpuid" armv82="atomics fphp asimdhp asimdrdm lrcpc asimddp"
    case $1 in
        neon) QEMU_CPU=cortex-a72 part=0xd08 ;;
        dotprod) QEMU_CPU=neoverse-n1 part=0xd0c features="$features $armv82" ;;
        i8mm)
            QEMU_CPU=max,sme=off,pauth-impdef=on,sve-default-vector-length=32 # qemu 7.2 has no Neoverse V1
            part=0xd40 features="$features $armv82 sve i8mm bf16"
            ;;
        *) echo "error: unknown CPU $1: use dotprod, i8mm or neon" >&2 && exit 2 ;;
    esac
    mkdir -p "$arm/root/proc"
    printf 'processor\t: 0\nFeatures\t: %s\nCPU implementer\t: 0x41\nCPU part\t: %s\n' "$features" "$part" \
        >"$arm/root/proc/cpuinfo"
    export QEMU_CPU EMULATED_CPU="$1"
}

if ! grep -qs '^ID=debian$' /etc/os-release; then
    echo "error: this needs Debian, whose apt sources have arm64 packages: use a Debian container" >&2
    exit 1
fi
key="$arm $(cat .python-version requirements/lock.txt tools/arm.sh | cksum)"
if [ "$(cat "$arm/key" 2>/dev/null || true)" != "$key" ]; then
    rm -rf "$arm"
    install_emulator
    install_python
    printf '%s\n' "$key" >"$arm/key"
fi

export MLX_DISABLE_COMPILE=1 # mx.compile would run the host's C++ compiler
status=0
for cpu in ${CPUS:-dotprod i8mm}; do
    select_cpu "$cpu"
    echo "== aarch64 with $cpu"
    "$arm/venv/bin/python" -m pytest -q --timeout 1800 "$@" || status=1
done
exit $status
