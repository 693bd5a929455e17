package packages

import (
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
)

func TestAptPatchNeedsACompleteInitramfs(t *testing.T) {
	t.Parallel()
	h := newAptPatchHost(t, deb("linux-image-amd64", "1"))
	inRoot := func(script string) { hosttest.Sh(t, "cd "+h.packages.root+" && "+script) }
	newer := "9" + runningKernel()
	inRoot(`mkdir -p boot usr/bin && printf '#!/bin/sh\ngzip -t "$1"\n' >usr/bin/lsinitramfs && chmod +x usr/bin/lsinitramfs`)
	inRoot("touch boot/initrd.img-" + runningKernel())
	h.offer(deb("linux-image-amd64", "2", "#!/bin/sh", "touch $DPKG_ROOT/boot/vmlinuz-"+newer))
	h.fail(api.OrderInstall, "/boot/initrd.img-"+newer+": it is missing", "update-initramfs -c -k "+newer)

	inRoot("seq 1000 | gzip | head -c 100 >boot/initrd.img-" + newer)
	h.fail(api.OrderInstall, "lsinitramfs cannot read it")

	inRoot("seq 1000 | gzip >boot/initrd.img-" + newer)
	h.succeed(api.OrderInstall)
}
