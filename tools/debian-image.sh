#!/bin/sh
# Build the Debian system that tests/numerics/test_operating_system.py boots, in build/debian (4 GB), unless it is
# up to date.
# It is the host's release, from the host's apt source, with conda-forge's Python and exo's dependencies but without
# exo. This needs root and micromamba.
set -eu
cd "$(dirname "$0")/.."

debian=$PWD/build/debian
root=$debian/root
packages=linux-image-cloud-amd64,systemd-sysv,iproute2,libpam-systemd,dbus,dbus-user-session,polkitd,openssh-server,sudo,curl,procps
packages=$packages,libgomp1,zstd

install_debian() {
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    # shellcheck disable=SC2016 # apt expands it
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" "Origin: Debian" | head -n 1)
    # In a private mount namespace, an interrupted run leaves nothing mounted.
    unshare --mount debootstrap --variant=minbase --include="$packages" "$release" "$root" "${mirror:?run apt-get update}"
    rm -f "$root"/var/cache/apt/archives/*.deb
}

configure_system() {
    echo guest >"$root/etc/hostname"
    echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
    : >"$root/etc/resolv.conf"
    echo '/dev/vdb /home ext4 defaults,x-systemd.device-timeout=0 0 0' >"$root/etc/fstab"
    printf '[Match]\nType=ether\n[Network]\nDHCP=ipv4\n' >"$root/etc/systemd/network/wired.network"
    chroot "$root" systemctl enable systemd-networkd
    chroot "$root" systemctl mask timers.target
    chroot "$root" useradd --uid 1000 --shell /bin/bash alice
    echo 'alice ALL=NOPASSWD: ALL' >"$root/etc/sudoers.d/alice"
    echo 'AuthorizedKeysFile /home/key.pub' >"$root/etc/ssh/sshd_config.d/test.conf"
}

install_dependencies() {
    version=$(cat .python-version) prefix=/opt/python
    micromamba create --quiet --yes --root-prefix "$PWD/build/micromamba" --prefix "$root$prefix" \
        --relocate-prefix $prefix --override-channels --channel conda-forge "python=$version" pip
    site=$prefix/lib/python$version/site-packages
    sh tools/uv.sh pip install --quiet --python .venv/bin/python --target "$root$site" \
        --only-binary :all: -r pyproject.toml --extra cpu --extra serve \
        -c requirements/lock.txt -c requirements/llamacpp.txt
    ln -s $prefix/bin/python3 "$site/bin/patchelf" "$root/usr/local/bin/"
    # Compiling under emulation would take many times as long. Few of transformers' models are ever imported.
    chroot "$root" python3 -m compileall -q -x '/tests/|/modeling_|/modular_' "$site"
}

key=$(cat /etc/os-release .python-version requirements/lock.txt requirements/llamacpp.txt tools/debian-image.sh | cksum)
if [ "$(cat "$debian/key" 2>/dev/null || true)" != "$key" ]; then
    rm -rf --one-file-system "$debian"
    mkdir -p "$root"
    install_debian
    configure_system
    install_dependencies
    mke2fs -q -t ext4 -d "$root" "$debian/root.img" 4G
    echo "$key" >"$debian/key"
fi
