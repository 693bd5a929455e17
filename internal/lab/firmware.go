package lab

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// Firmware selects how a virtual machine boots.
type Firmware string

const (
	BIOS      Firmware = "bios"       // SeaBIOS, with iPXE in the NIC's ROM
	UEFI      Firmware = "uefi"       // OVMF with its own PXE, which loads iPXE
	UEFIHTTP  Firmware = "uefi-http"  // OVMF with its own HTTP boot, which loads iPXE
	ARM64     Firmware = "arm64"      // AAVMF with its own PXE, which loads iPXE
	ARM64HTTP Firmware = "arm64-http" // AAVMF with its own HTTP boot, which loads iPXE
	// SecureBoot and SecureBootHTTP are OVMF with Microsoft's keys, which loads shim and GRUB.
	SecureBoot     Firmware = "secure-boot"
	SecureBootHTTP Firmware = "secure-boot-http"
)

// Firmwares lists all kinds of firmware, in the order shown in help.
var Firmwares = []Firmware{BIOS, UEFI, UEFIHTTP, ARM64, ARM64HTTP, SecureBoot, SecureBootHTTP}

// A board is the QEMU machine type for a kind of firmware.
type board struct {
	arch       string // a GOARCH value
	qemu       string
	options    []string
	code, vars string // UEFI only: the firmware image and the empty variable store
}

var (
	x64 = board{arch: "amd64", qemu: "qemu-system-x86_64",
		options: []string{"-machine", "q35,smm=off", "-cpu", "max"},
		code:    "/usr/share/OVMF/OVMF_CODE_4M.fd", vars: "/usr/share/OVMF/OVMF_VARS_4M.fd"}
	// For Secure Boot, only code in system management mode may write the flash memory that holds the keys.
	x64Secure = board{arch: "amd64", qemu: "qemu-system-x86_64",
		options: []string{"-machine", "q35,smm=on", "-cpu", "max",
			"-global", "driver=cfi.pflash01,property=secure,value=on", "-global", "ICH9-LPC.disable_s3=1"},
		code: "/usr/share/OVMF/OVMF_CODE_4M.ms.fd", vars: "/usr/share/OVMF/OVMF_VARS_4M.ms.fd"}
	// Without graphics, SeaBIOS and iPXE use the serial console. reboot-timeout makes SeaBIOS try again
	// after a failed network boot, instead of halting.
	pc = board{arch: "amd64", qemu: "qemu-system-x86_64",
		options: []string{"-machine", "pc,graphics=off", "-cpu", "max", "-vga", "none", "-boot", "reboot-timeout=3000"}}
	virt = board{arch: "arm64", qemu: "qemu-system-aarch64", options: []string{"-machine", "virt", "-cpu", "cortex-a57"},
		code: "/usr/share/AAVMF/AAVMF_CODE.fd", vars: "/usr/share/AAVMF/AAVMF_VARS.fd"}
)

func (f Firmware) board() board {
	switch f {
	case UEFI, UEFIHTTP:
		return x64
	case SecureBoot, SecureBootHTTP:
		return x64Secure
	case ARM64, ARM64HTTP:
		return virt
	default:
		return pc
	}
}

// NeedsFetchedLoaders reports whether the firmware needs downloaded boot loaders, because Debian 12's
// ipxe package has none that the firmware can boot.
func (f Firmware) NeedsFetchedLoaders() bool {
	return f.board().arch == "arm64" || f == SecureBoot || f == SecureBootHTTP
}

// qemuArgs returns the QEMU arguments for the board and firmware, excluding the NIC.
func (f Firmware) qemuArgs() []string {
	b := f.board()
	a := append(slices.Clone(b.options), "-display", "none")
	if b.code != "" {
		a = append(a, "-drive", "if=pflash,format=raw,unit=0,readonly=on,file="+b.code,
			"-drive", "if=pflash,format=raw,unit=1,file=nvram")
	}
	if f == UEFIHTTP || f == ARM64HTTP || f == SecureBootHTTP { // disable PXE, leaving only HTTP boot
		for _, v := range []string{"IPv4", "IPv6"} {
			a = append(a, "-fw_cfg", "name=opt/org.tianocore/"+v+"PXESupport,string=n")
		}
	}
	return a
}

// writeNVRAM copies the firmware's initial UEFI variable store to the given path. It does nothing for
// BIOS.
func (f Firmware) writeNVRAM(to string) error {
	from := f.board().vars
	if from == "" {
		return nil
	}
	vars, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, vars, 0o644)
}

// parseFirmware parses a --firmware value into a list of kinds of firmware, which are assigned to
// the machines in turn.
func parseFirmware(name string) ([]Firmware, error) {
	switch {
	case name == "both":
		return []Firmware{BIOS, UEFI}, nil
	case name == "all":
		return Firmwares, nil
	case slices.Contains(Firmwares, Firmware(name)):
		return []Firmware{Firmware(name)}, nil
	}
	return nil, fmt.Errorf("firmware %q is not one of %s", name, strings.Join(FirmwareChoices(), ", "))
}

// FirmwareChoices returns the values that `muster dev lab --firmware` accepts.
func FirmwareChoices() []string {
	var names []string
	for _, f := range Firmwares {
		names = append(names, string(f))
	}
	return append(names, "both", "all")
}

// Architectures returns the distinct architectures of fs, amd64 first.
func Architectures(fs []Firmware) []string {
	var arches []string
	for _, f := range fs {
		arches = append(arches, f.board().arch)
	}
	slices.Sort(arches)
	return slices.Compact(arches)
}

// Missing returns the prerequisites for running these kinds of firmware that this
// system lacks.
func Missing(fs ...Firmware) []string {
	// Both maps give the Debian package that provides each program or file.
	tools := map[string]string{"ip": "iproute2"}
	files := map[string]string{"/usr/lib/ipxe/snponly.efi": "ipxe"}
	for _, f := range fs {
		switch b := f.board(); b.arch {
		case "arm64":
			tools[b.qemu] = "qemu-system-arm"
			files[b.code] = "qemu-efi-aarch64"
		default:
			tools[b.qemu] = "qemu-system-x86"
			if b.code != "" {
				files[b.code] = "ovmf"
			} else {
				files["/usr/share/seabios/bios-256k.bin"] = "seabios"
				files["/usr/lib/ipxe/qemu/pxe-virtio.rom"] = "ipxe-qemu"
			}
		}
	}
	var missing []string
	for tool, pkg := range tools {
		if _, err := exec.LookPath(tool); err != nil {
			missing = append(missing, "the Debian package "+pkg)
		}
	}
	for file, pkg := range files {
		if _, err := os.Stat(filepath.Clean(file)); err != nil {
			missing = append(missing, "the Debian package "+pkg)
		}
	}
	if os.Geteuid() != 0 {
		missing = append(missing, "root")
	}
	slices.Sort(missing)
	return slices.Compact(missing)
}
