package linux

import (
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"

	"muster.internal/api"
)

// libvirtDomains are where libvirt's drivers keep a file for each domain that is
// defined, and for each that runs. One that is shut off has its disks here all the same.
var libvirtDomains = []string{"etc/libvirt/qemu", "etc/libvirt/libxl", "etc/libvirt/ch", "run/libvirt/qemu", "run/libvirt/libxl", "run/libvirt/ch"}

// guests are the virtual machines here. Muster declares none, so all are foreign,
// whichever service has started them.
func guests(proc, root fs.FS) (all []api.ForeignName) {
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
			continue // it has ended
		}
		n, _ := io.ReadFull(f, line)
		f.Close()
		if name := guestName(pid, strings.Split(string(line[:n]), "\x00")); name != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		all = append(all, api.ForeignName{Kind: "vm", Name: first(printable([]byte(name)), printable(fmt.Appendf(nil, "%+q", name)))})
	}
	return all
}

// guestName is what the machine is called that a process runs; empty: it runs none.
// A name that outlasts the process goes before its number: it stays acknowledged.
func guestName(pid string, args []string) string {
	option := func(flag, key string) string { // of -flag [key=]value,more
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
		if option("machine", "type") == "none" { // libvirt asks what it can do
			return ""
		}
		name = first(option("name", "guest"), option("uuid", ""))
	case program == "firecracker", strings.HasPrefix(program, "firecracker-v"):
		name = first(option("id", ""), option("api-sock", ""))
	case strings.HasPrefix(program, "cloud-hypervisor"):
		name = option("api-socket", "path")
	default:
		return ""
	}
	return first(name, program+", process "+pid)
}
