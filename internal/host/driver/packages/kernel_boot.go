package packages

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/domain/turncheck"
	"muster.internal/internal/host/tool"
	"muster.internal/internal/sys/diskspace"
)

// This file reads what package turncheck needs to know about the kernel of the next boot.

// loaderFiles matches the files of GRUB and systemd-boot that hold their entries and choose the default.
var loaderFiles = []string{
	"boot/grub*/grub.cfg", "boot/grub*/grubenv",
	"boot/loader/loader.conf", "boot/efi/loader/loader.conf", "efi/loader/loader.conf",
	"boot/loader/entries/*.conf", "boot/efi/loader/entries/*.conf", "efi/loader/entries/*.conf",
}

// loaderVariables matches the EFI variables that override the default of systemd-boot, the strongest last.
var loaderVariables = []string{"sys/firmware/efi/efivars/LoaderEntryDefault-*", "sys/firmware/efi/efivars/LoaderEntryOneShot-*"}

// WithImage sets the name of the image with which muster booted the machine, and returns the driver.
func (p *Driver) WithImage(name string) *Driver {
	p.image = name
	return p
}

// CheckKernel adds to c whether the machine could boot its next kernel.
func (p *Driver) CheckKernel(c *turncheck.Check) { c.Kernel(p.readKernels(), p.readInitramfs) }

func (p *Driver) readKernels() turncheck.Kernels {
	k := turncheck.Kernels{Running: runningKernel(), Installed: p.installedKernels(), Newest: runningKernel()}
	if len(k.Installed) == 0 {
		return k
	}
	if newer := p.newerKernel(k.Running); slices.Contains(k.Installed, newer) {
		k.Newest = newer
	}
	for _, path := range p.glob(loaderFiles...) {
		text, _ := os.ReadFile(path) // without it, the boot entry is unchecked
		k.Loader += string(text) + "\n"
	}
	for _, path := range p.glob(loaderVariables...) {
		const attributesSize = 4 // they precede the value, which is in UTF-16
		if value, _ := os.ReadFile(path); len(value) > attributesSize {
			k.Loader += "default " + strings.ReplaceAll(string(value[attributesSize:]), "\x00", "") + "\n"
		}
	}
	return k
}

// initramfsOf returns the path of a kernel's initramfs, and the command that builds it.
func (p *Driver) initramfsOf(release string) (path, rebuild string) {
	p.findManager() // it sets p.name; without a known package manager, Debian's names are as good as any
	if p.name == "dnf" {
		return "/boot/initramfs-" + release + ".img", "dracut --force --kver " + release
	}
	return "/boot/initrd.img-" + release, "update-initramfs -c -k " + release
}

// readInitramfs examines a kernel's initramfs. The package manager's success does not prove that the file is
// complete, because it does not hear of every failure of the scripts that build it.
func (p *Driver) readInitramfs(release string) (file turncheck.Initramfs) {
	file.Path, file.Rebuild = p.initramfsOf(release)
	anyKernel, _ := p.initramfsOf("[0-9]*")
	file.IsUsual = len(p.glob(anyKernel)) > 0
	path := filepath.Join(p.root, file.Path)
	info, err := os.Stat(path)
	if err != nil {
		file.Missing, file.Unread = errors.Is(err, os.ErrNotExist), err.Error()
		return file
	}
	isUnchanged := info.ModTime().Before(bootTime())
	space, spaceErr := diskspace.Measure(filepath.Dir(path))
	switch {
	case isUnchanged && release == runningKernel():
		file.HasBooted = true
	case p.exists(initramfsLister):
		out, err := tool.Run([]string{filepath.Join(p.root, initramfsLister), path}, initramfsTimeout, nil)
		if _, hasFailed := errors.AsType[*exec.ExitError](err); hasFailed {
			file.Damage = fmt.Sprintf("lsinitramfs cannot read it (%v)", tool.WithOutput(err, out))
		} else if err != nil {
			file.Unread = err.Error()
		}
	case !isUnchanged && spaceErr == nil && space.IsFull():
		file.Damage = "its file system is full"
	default:
		file.Unread = "lsinitramfs is not installed"
	}
	return file
}

const (
	initramfsLister  = "usr/bin/lsinitramfs"
	initramfsTimeout = 2 * time.Minute
)

func bootTime() time.Time {
	var uptime unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &uptime) // it fails only for an unknown clock
	return time.Now().Add(-time.Duration(uptime.Nano()))
}
