package hardware

import (
	"cmp"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// libvirtDomains lists the directories where libvirt's drivers keep one file per
// defined or running domain. Stopped domains count, since their disks are still on this
// machine.
var libvirtDomains = []string{"etc/libvirt/qemu", "etc/libvirt/libxl", "etc/libvirt/ch", "run/libvirt/qemu", "run/libvirt/libxl", "run/libvirt/ch"}

// listGuests returns the virtual machines on this machine. It includes muster's own.
func listGuests(proc, root fs.FS) (all []api.ForeignName) {
	var names []string
	for _, dir := range libvirtDomains {
		files, _ := fs.Glob(root, dir+"/*.xml")
		for _, f := range files {
			names = append(names, strings.TrimSuffix(path.Base(f), ".xml"))
		}
	}
	pids, _ := fs.Glob(proc, "[0-9]*")
	line := make([]byte, 32<<10)
	for _, pid := range pids {
		f, err := proc.Open(pid + "/cmdline")
		if err != nil {
			continue // the process has exited
		}
		n, _ := io.ReadFull(f, line)
		f.Close()
		if name := guestName(pid, strings.Split(string(line[:n]), "\x00")); name != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		printable := inventory.Printable([]byte(name))
		if printable == "" { // a name without any printable text is shown quoted, with escapes
			printable = inventory.Printable(fmt.Appendf(nil, "%+q", name))
		}
		all = append(all, api.ForeignName{Kind: "vm", Name: printable})
	}
	return all
}

// guestName returns the name of the virtual machine that a process runs, or "" if it
// runs none. It prefers a stable name to the process ID. Operators acknowledge by name that a virtual
// machine may be lost in a reset, and that should stay valid when the virtual machine restarts.
func guestName(pid string, args []string) string {
	option := func(flag, key string) string { // parses -flag [key=]value,more
		i := slices.IndexFunc(args, func(a string) bool { return a == "-"+flag || a == "--"+flag })
		if i < 0 || i+1 == len(args) {
			return ""
		}
		value, _, _ := strings.Cut(args[i+1], ",")
		return strings.TrimPrefix(value, key+"=")
	}
	name, program := "", path.Base(args[0])
	switch {
	case strings.HasPrefix(program, "qemu-system-"), program == "qemu-kvm", program == "kvm":
		if option("machine", "type") == "none" { // libvirt's capability probe
			return ""
		}
		name = cmp.Or(option("name", "guest"), option("uuid", ""))
	case program == "firecracker", strings.HasPrefix(program, "firecracker-v"):
		name = cmp.Or(option("id", ""), option("api-sock", ""))
	case strings.HasPrefix(program, "cloud-hypervisor"):
		name = option("api-socket", "path")
	default:
		return ""
	}
	return cmp.Or(name, program+", process "+pid)
}
