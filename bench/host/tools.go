//go:build linux

package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"syscall"
)

// packages are the packages that each measured tool must find installed. Every Debian system has
// them, so no tool has to install anything.
var packages = strings.Fields("base-files bash coreutils dash debianutils diffutils dpkg findutils grep gzip " +
	"hostname login mawk ncurses-base passwd perl-base sed sysvinit-utils tar util-linux")

// A workload describes the files and directories that each measured configuration tool must create.
// Each tool works in its own subdirectory of dir.
type workload struct {
	dir                string
	base               string // the Debian root that each round copies
	host               string // the path of muster-host outside the root
	files, directories int
}

func (w workload) toolDir(tool string) string { return filepath.Join(w.dir, strings.ToLower(tool)) }

func (w workload) filePath(root string, i int) string {
	return fmt.Sprintf("%s/d%d/f%d.conf", root, i%w.directories, i)
}

// fileContent returns a file's content. number is the file's number, or a tool's
// template expression for it.
func fileContent(number string) string {
	b := new(strings.Builder)
	fmt.Fprintf(b, "# file %s of those that are measured\n", number)
	for line := range 14 {
		fmt.Fprintf(b, "option_%02d = the value of line %02d in file %s, as declared\n", line, line, number)
	}
	return b.String()
}

// prepareTools writes each tool's configuration, and returns the tools.
func (w workload) prepareTools() (tools []*tool, err error) {
	at := func(name string) string { return filepath.Join(w.dir, name) }
	for _, t := range []struct {
		name, file, text string
		command          []string
	}{
		{"floor", "list", w.floorList(), []string{selfInRoot, "-floor", at("list")}},
		{"muster-host", "declaration.json", w.declaration(), []string{hostInRoot, "apply", at("declaration.json"), "--state", at("state")}},
		{"CFEngine", "policy.cf", w.cfenginePolicy(), []string{"cf-agent", "-K", "-f", at("policy.cf")}},
		{"Puppet", "site.pp", w.puppetManifest(), []string{
			"puppet", "apply", "--confdir", at("puppet-conf"), "--vardir", at("puppet-var"), at("site.pp"),
		}},
	} {
		if err := os.WriteFile(at(t.file), []byte(t.text), 0o600); err != nil {
			return nil, err
		}
		tools = append(tools, &tool{name: t.name, command: t.command})
	}
	templates := map[string]string{
		"cfengine.mustache": fileContent("{{i}}"),
		"puppet.epp":        "<%- | $i | -%>\n" + fileContent("<%= $i %>"),
	}
	for name, text := range templates {
		if err := os.WriteFile(at(name), []byte(text), 0o600); err != nil {
			return nil, err
		}
	}
	return tools, nil
}

// floorList returns the input of runFloor, the minimal implementation that serves as the baseline.
// Each line has a path, a tab, and the file's content with
// NUL in place of each newline. A directory has no content.
func (w workload) floorList() string {
	b := new(strings.Builder)
	root := w.toolDir("floor")
	for i := range w.directories {
		fmt.Fprintf(b, "%s/d%d\t\n", root, i)
	}
	for i := range w.files {
		fmt.Fprintf(b, "%s\t%s\n", w.filePath(root, i), strings.ReplaceAll(fileContent(fmt.Sprint(i)), "\n", "\x00"))
	}
	return b.String()
}

func (w workload) declaration() string {
	root := w.toolDir("muster-host")
	type o = map[string]any
	all := []o{{"directory": o{"path": root}}}
	for i := range w.directories {
		all = append(all, o{"directory": o{"path": fmt.Sprintf("%s/d%d", root, i)}})
	}
	for i := range w.files {
		all = append(all, o{"file": o{"path": w.filePath(root, i), "content": fileContent(fmt.Sprint(i))}})
	}
	for _, p := range packages {
		all = append(all, o{"package": o{"name": p}})
	}
	b, err := json.Marshal(o{"resources": all})
	if err != nil {
		panic(err)
	}
	return string(b)
}

// cfenginePolicy returns the CFEngine policy. It queries dpkg once for all packages,
// which is CFEngine's cheapest method.
func (w workload) cfenginePolicy() string {
	var directories, files []string
	for i := range w.directories {
		directories = append(directories, fmt.Sprintf("%q", fmt.Sprint("d", i)))
	}
	for i := range w.files {
		files = append(files, fmt.Sprintf("\"d%d/f%d.conf\"", i%w.directories, i))
	}
	return fmt.Sprintf(`body common control { bundlesequence => { "main" }; }
body perms m(mode) { mode => "$(mode)"; }
bundle agent main
{
vars:
  "directories" slist => { %[1]s };
  "files" slist => { %[2]s };
  "template" string => readfile("%[3]s/cfengine.mustache", 0);
  "number[$(files)]" string => regex_replace("$(files)", "^.*/f([0-9]+)[.]conf$", "$1", "");
  "installed" string => execresult("/usr/bin/dpkg-query -W -f '${db:Status-Abbrev} ${Package}\n' %[4]s", "noshell");
files:
  "%[5]s/$(directories)/." create => "true", perms => m("755");
  "%[5]s/$(files)" create => "true", perms => m("644"),
    edit_template_string => "$(template)", template_method => "inline_mustache",
    template_data => parsejson('{"i":"$(number[$(files)])"}');
}
`, strings.Join(directories, ","), strings.Join(files, ","), w.dir, strings.Join(packages, " "), w.toolDir("CFEngine"))
}

func (w workload) puppetManifest() string {
	return fmt.Sprintf(`file { '%[1]s': ensure => directory }
Integer[0, %[2]d].each |$d| { file { "%[1]s/d${d}": ensure => directory, mode => '0755' } }
Integer[0, %[3]d].each |$i| {
  $d = $i %% %[4]d
  file { "%[1]s/d${d}/f${i}.conf": ensure => file, mode => '0644', content => epp('%[5]s/puppet.epp', { 'i' => $i }) }
}
package { ['%[6]s']: ensure => installed }
`, w.toolDir("Puppet"), w.directories-1, w.files-1, w.directories, w.dir, strings.Join(packages, "', '"))
}

// A phase is the state from which a tool starts.
type phase int

const (
	first    phase = iota // nothing exists
	noChange              // everything is up to date
	repair                // ten files have drifted
)

var phaseNames = []string{"first apply", "no change", "repair of ten"}

// A tool is a program under measurement.
type tool struct {
	name    string
	command []string
	cpu     [3][]float64 // seconds, by phase
	wall    [3][]float64
	peak    int64 // peak memory of its largest process, in bytes
}

// runRound measures each phase once and verifies the result.
func (t *tool) runRound(w workload, system freshRoot) error {
	root := w.toolDir(t.name)
	for _, dir := range []string{root, filepath.Join(w.dir, "state")} {
		// Move the previous round's files aside instead of deleting them, because ext4 allocates
		// inodes slowly just after many were freed.
		gone := fmt.Sprintf("%s.gone%d", dir, len(t.cpu[first]))
		if err := os.Rename(dir, gone); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	for p := first; p <= repair; p++ {
		if p == repair {
			for i := range 10 {
				if err := os.WriteFile(w.filePath(root, i*(w.files/10)), []byte("drift\n"), 0o644); err != nil {
					return err
				}
			}
		}
		if err := t.measurePhase(system, p); err != nil {
			return err
		}
		if err := w.checkFiles(root); err != nil {
			return fmt.Errorf("after %s: %w", phaseNames[p], err)
		}
	}
	return nil
}

// checkFiles verifies the content of every file.
func (w workload) checkFiles(root string) error {
	for i := range w.files {
		b, err := os.ReadFile(w.filePath(root, i))
		if err != nil {
			return err
		}
		if string(bytes.TrimSpace(b)) != strings.TrimSpace(fileContent(fmt.Sprint(i))) {
			return fmt.Errorf("%s has the wrong content", w.filePath(root, i))
		}
	}
	return nil
}

// measurePhase runs the tool once, and records its CPU time, wall time and peak memory for phase p.
func (t *tool) measurePhase(system freshRoot, p phase) error {
	cmd := system.command(t.command...)
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := resetPeakMemory(); err != nil {
		return err
	}
	took, err := timeCall(cmd.Run)
	if err != nil {
		return fmt.Errorf("%w: %.2000s", err, &out)
	}
	used := cmd.ProcessState.SysUsage().(*syscall.Rusage)
	t.cpu[p] = append(t.cpu[p], (cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()).Seconds())
	t.wall[p] = append(t.wall[p], took.Seconds())
	t.peak = max(t.peak, used.Maxrss*1024) // the kernel reports KiB
	return nil
}

// resetPeakMemory frees memory and resets this process's peak RSS, which the kernel
// would otherwise attribute to its children.
func resetPeakMemory() error {
	debug.FreeOSMemory()
	return os.WriteFile("/proc/self/clear_refs", []byte("5"), 0)
}
