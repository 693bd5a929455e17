package boot

import (
	"net/netip"
	"strings"

	"muster.internal/api"
)

// BootsDisk reports whether the decision sends the machine to a system on its own disk.
func (d *Decision) BootsDisk() bool { return isCloudImage(d.Image) }

func isCloudImage(i *api.Image) bool { return i != nil && i.Kind == api.CloudImage }

// writeIPXEDisk sends a machine to its disk. UEFI firmware tries its next boot entry only after
// a failure, and some BIOSes hang when iPXE exits.
func (w *script) writeIPXEDisk() {
	w.writeLine("iseq ${platform} pcbios && sanboot --no-describe --drive 0x80 ||")
	w.writeLine("exit 1")
}

// writeGRUBDisk starts the loader on the EFI system partition with the given serial number. Exiting
// is the last resort, because GRUB then reports success, and firmware may open its menu. The
// distribution's shim comes first: as the default loader, shim puts the disk first in the boot
// order, and restarts a machine that has a TPM.
func (w *script) writeGRUBDisk(volume string) {
	if volume != "" {
		w.writeLine("if search --no-floppy --fs-uuid --set=root " + grubQuote(volume) + "; then")
		w.writeLine("for loader in /EFI/*/shimx64.efi /EFI/BOOT/BOOTX64.EFI /EFI/*/grubx64.efi; do")
		w.writeLine(`if chainloader "$loader"; then boot; fi`)
		w.writeLine("done")
		w.writeLine("fi")
	}
	w.writeLine("exit 1")
}

// FindInstallFile returns the file of a cloud image at path, which is relative to a machine's URL.
func FindInstallFile(image *api.Image, path string) (api.ImageFile, bool) {
	if hash, ok := strings.CutPrefix(path, "file/"); ok && image != nil {
		for _, v := range image.Variants {
			if v.Files[0].Digest == "sha256:"+hash {
				return v.Files[0], true
			}
		}
	}
	return api.ImageFile{}, false
}

// Addressing returns the network settings that a booter gives the machine. The prefix is
// invalid if it has none.
func (m *Machine) Addressing(pol *Policy) (address netip.Prefix, gateway netip.Addr, dns []string) {
	n := m.effectiveNetwork(pol)
	for _, a := range n.dns {
		if a.IsValid() {
			dns = append(dns, a.String())
		}
	}
	return netip.PrefixFrom(m.address, n.bits), n.gateway, dns
}
