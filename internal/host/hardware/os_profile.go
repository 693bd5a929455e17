package hardware

import (
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/tool"
)

// Profile returns the operating system, kernel and tools of the running system.
func (m *System) Profile() inventory.Profile {
	p := profileFrom(m.Sys, m.Proc, os.DirFS("/"))
	var u unix.Utsname
	if unix.Uname(&u) == nil {
		p.Kernel = unix.ByteSliceToString(u.Release[:])
	}
	return p
}

// ReadOSRelease returns a profile with only the distribution, its version and its codename, from
// etc/os-release below root. What that file does not state is left empty.
func ReadOSRelease(root fs.FS) (p inventory.Profile) {
	b, _ := fs.ReadFile(root, "etc/os-release")
	for line := range strings.Lines(string(b)) {
		k, v, _ := strings.Cut(strings.TrimSpace(line), "=")
		v = strings.Trim(v, `"'`)
		switch k {
		case "ID":
			p.OS = v
		case "VERSION_ID":
			p.OSVersion = v
		case "VERSION_CODENAME":
			p.OSCodename = v
		}
	}
	return p
}

func profileFrom(sys, proc, root fs.FS) inventory.Profile {
	p := ReadOSRelease(root)
	p.Arch, p.Firmware = runtime.GOARCH, factsFrom(sys, proc, root).Firmware

	exists := func(patterns ...string) bool {
		for _, pattern := range patterns {
			if all, _ := fs.Glob(root, pattern); len(all) > 0 {
				return true
			}
		}
		return false
	}
	comm, _ := fs.ReadFile(proc, "1/comm")
	initName := strings.TrimSpace(string(comm))
	switch {
	case exists("run/systemd/system"):
		p.ServiceManager = "systemd"
	case initName == "muster-host", initName == "init" && p.OS == "muster":
		p.ServiceManager = "muster-host"
	default:
		p.ServiceManager = "other"
	}
	p.PackageManager = firstInstalled(exists, "apt-get", "dnf", "pacman", "apk")
	p.PackageManager = strings.TrimSuffix(p.PackageManager, "-get")
	p.ContainerRuntime = firstInstalled(exists, "docker", "podman")
	p.Graphical = exists("tmp/.X11-unix/X*", "run/user/*/wayland-*")
	cpu, _ := fs.ReadFile(proc, "cpuinfo")
	p.Virtualised = strings.Contains(string(cpu), " hypervisor")
	switch {
	case Exists(sys, "module/zfs"):
		p.Pools = "openzfs"
	case firstInstalled(exists, "zfs-fuse") != "":
		p.Pools = "zfs-fuse"
	}
	return p
}

// Exists reports whether a file exists.
func Exists(sys fs.FS, name string) bool {
	_, err := fs.Stat(sys, name)
	return err == nil
}

// firstInstalled returns the first of programs that exists in a directory of tool.Path, or "".
func firstInstalled(exists func(...string) bool, programs ...string) string {
	for _, n := range programs {
		for _, dir := range filepath.SplitList(tool.Path) {
			if exists(strings.TrimPrefix(dir, "/") + "/" + n) {
				return n
			}
		}
	}
	return ""
}
