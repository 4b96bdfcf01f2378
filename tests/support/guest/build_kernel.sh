#!/bin/bash
# Usage: build_kernel.sh FOLDER MODULE... Download Debian's kernel, without installing it, and write FOLDER/vmlinuz and
# FOLDER/initrd. The initrd has BusyBox, loads 9p and each MODULE, and runs the `boot` of the share "job".
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
mkdir -p "$1"
out=$(realpath "$1")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

package=$(apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p')
version=${package#linux-image-}
apt-get download "$package"
dpkg-deb --extract ./*.deb kernel
depmod --basedir kernel "$version"

mkdir -p root/{bin,job,modules}
cp "$(command -v busybox)" root/bin
{
    echo '#!/bin/busybox sh'
    echo '/bin/busybox --install -s /bin'
    modprobe --dirname kernel --set-version "$version" --show-depends --all \
        virtio_pci virtio_net 9pnet_virtio 9p "${@:2}" |
        awk '$1 == "insmod" && !seen[$2]++ {print $2}' |
        while read -r module; do
            cp "$module" root/modules
            echo "insmod /modules/${module##*/}"
        done
    echo 'mount -t 9p -o trans=virtio job /job && sh -e /job/boot'
    echo 'poweroff -f'
} >root/init
chmod +x root/init
cp "kernel/boot/vmlinuz-$version" "$out/vmlinuz"
(cd root && find . | busybox cpio -o -H newc) >initrd
mv initrd "$out"
