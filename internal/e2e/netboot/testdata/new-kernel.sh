#!/bin/sh
# Installs a copy of the running kernel under a higher version, with the steps of a kernel's package.
#
#   new-kernel.sh VERSION
set -eu
running=$(uname -r)
cp "/boot/vmlinuz-$running" "/boot/vmlinuz-$1"
cp "/boot/config-$running" "/boot/config-$1"
cp -al "/lib/modules/$running" "/lib/modules/$1"

# The copy still looks for its modules under the old version.
cat >/etc/initramfs-tools/hooks/old-version <<END
#!/bin/sh
[ "\$1" = prereqs ] || [ "\$version" != $1 ] || ln -s $1 "\$DESTDIR/lib/modules/$running"
END
chmod +x /etc/initramfs-tools/hooks/old-version

run-parts --exit-on-error --arg="$1" --arg="/boot/vmlinuz-$1" /etc/kernel/postinst.d
sync
