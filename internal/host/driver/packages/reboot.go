package packages

import (
	"bufio"
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// rebootReasons returns why installed software is not in effect. kernel is the running one.
func (p *Driver) rebootReasons(kernel string) []string {
	reasons := p.bootReasons(kernel)
	if names := p.outdatedProcesses(); len(names) > 0 {
		reasons = append(reasons, "replaced programs or libraries are still in use by "+listNames(names))
	}
	return reasons
}

// bootReasons returns those of the reasons that no restart of a process removes.
func (p *Driver) bootReasons(kernel string) (reasons []string) {
	if newer := p.newerKernel(kernel); newer != "" {
		reasons = append(reasons, "kernel "+newer+" is installed")
	}
	if _, err := os.Stat(filepath.Join(p.root, "run/reboot-required")); err == nil {
		by, _ := os.ReadFile(filepath.Join(p.root, "run/reboot-required.pkgs"))
		names := slices.Compact(slices.Sorted(strings.FieldsSeq(string(by))))
		reasons = append(reasons, strings.TrimSuffix("/run/reboot-required exists: "+listNames(names), ": "))
	}
	return reasons
}

// outdatedProcesses returns the names of the outdatedProcessIDs.
func (p *Driver) outdatedProcesses() (names []string) {
	for _, pid := range p.outdatedProcessIDs() {
		if name := readProc(pid + "/comm"); name != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// outdatedProcessIDs returns the processes that run code from a deleted file of the system.
// It leaves out containers, which have files of their own, and the agent, which restarts by itself.
func (p *Driver) outdatedProcessIDs() (pids []string) {
	root, _ := os.Stat("/")
	processes, _ := os.ReadDir("/proc")
	buffer := make([]byte, 8<<10)
	for _, process := range processes {
		dir := "/proc/" + process.Name()
		if c := process.Name()[0]; c < '0' || c > '9' {
			continue
		}
		if its, err := os.Stat(dir + "/root"); err != nil || !os.SameFile(its, root) || !p.mapsDeletedCode(dir, buffer) {
			continue
		}
		if readProc(process.Name()+"/comm") != "muster-host" {
			pids = append(pids, process.Name())
		}
	}
	return pids
}

func (p *Driver) mapsDeletedCode(process string, buffer []byte) bool {
	f, err := os.Open(process + "/maps")
	if err != nil {
		return false // it has ended
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Buffer(buffer, len(buffer)); lines.Scan(); {
		// "ADDRESSES PERMISSIONS OFFSET DEVICE INODE PATH (deleted)"
		if !bytes.HasSuffix(lines.Bytes(), []byte(" (deleted)")) {
			continue
		}
		fields := strings.Fields(lines.Text())
		if len(fields) > 6 && strings.Contains(fields[1], "x") && slices.ContainsFunc([]string{"usr", "lib", "lib64", "bin", "sbin"},
			func(dir string) bool { return strings.HasPrefix(fields[5], filepath.Join(p.root, dir)+"/") }) {
			return true
		}
	}
	return false
}
