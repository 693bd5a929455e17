package image

import (
	"bytes"
	"debug/elf"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// modules indexes the loadable kernel modules of a kernel package. It reads a module
// only when asked about it, because most of them are of no use in an initrd.
type modules struct {
	dir     string            // lib/modules/VERSION
	path    map[string]string // each module's file, by moduleName
	builtin map[string]bool
	alias   map[string][]string // module names by alias; only for ciphers and checksums, which soft dependencies name by alias
	infos   map[string]map[string][]string
}

// moduleName returns the kernel's name for a module file, such as dm_crypt for drivers/md/dm-crypt.ko.xz.
func moduleName(file string) string {
	n, _, _ := strings.Cut(filepath.Base(file), ".")
	return strings.ReplaceAll(n, "-", "_")
}

// readModules indexes the loadable and built-in modules in dir, which is a kernel's lib/modules/VERSION.
func readModules(dir string) (*modules, error) {
	m := &modules{
		dir:     dir,
		path:    map[string]string{},
		builtin: map[string]bool{},
		alias:   map[string][]string{},
		infos:   map[string]map[string][]string{},
	}
	err := filepath.WalkDir(filepath.Join(dir, "kernel"), func(p string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if e.IsDir() || !strings.Contains(e.Name(), ".ko") {
			return nil
		}
		name := moduleName(p)
		m.path[name] = p
		// Read only the aliases of ciphers and checksums, which other modules name as soft dependencies.
		if !isBelow(m.sourcePath(name), []string{"crypto", "lib", "arch/x86/crypto", "arch/arm64/crypto"}) {
			return nil
		}
		info, err := m.info(name)
		for _, a := range info["alias"] {
			m.alias[a] = append(m.alias[a], name)
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("reading kernel modules: %w", err)
	}
	list, err := os.ReadFile(filepath.Join(dir, "modules.builtin"))
	if err != nil {
		return nil, fmt.Errorf("reading kernel modules: %w", err)
	}
	for f := range strings.FieldsSeq(string(list)) {
		m.builtin[moduleName(f)] = true
	}
	return m, nil
}

// addExternal adds the modules in dir, which were built outside the kernel's tree.
func (m *modules) addExternal(dir string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, f := range files {
		if !strings.Contains(f.Name(), ".ko") {
			continue
		}
		name := moduleName(f.Name())
		m.path[name] = filepath.Join(dir, f.Name())
		info, err := m.info(name)
		if err != nil {
			return err
		}
		// The first word of vermagic is the version of the kernel that the module was built for.
		if built, _, _ := strings.Cut(strings.Join(info["vermagic"], ""), " "); built != filepath.Base(m.dir) {
			return fmt.Errorf("%s is built for kernel %q, but the image uses %s", m.path[name], built, filepath.Base(m.dir))
		}
	}
	return nil
}

// installPath returns where a module belongs below lib/modules/VERSION.
func (m *modules) installPath(name string) string {
	if rel, ok := strings.CutPrefix(m.path[name], m.dir+"/"); ok {
		return rel
	}
	return "extra/" + filepath.Base(m.path[name])
}

// sourcePath returns a module's path in the kernel's source tree, such as fs/xfs/xfs.
func (m *modules) sourcePath(name string) string {
	withoutExtension, _, _ := strings.Cut(m.installPath(name), ".ko")
	return strings.TrimPrefix(withoutExtension, "kernel/")
}

// info returns the fields of a module's .modinfo section, and caches them.
func (m *modules) info(name string) (_ map[string][]string, err error) {
	if m.infos[name] == nil {
		m.infos[name], err = readModinfo(m.path[name])
	}
	return m.infos[name], err
}

// withDependencies returns a module and all that it depends on, or nothing if the module
// is built in.
func (m *modules) withDependencies(name string) ([]string, error) {
	if m.builtin[name] {
		return nil, nil
	}
	all := []string{name}
	for i := 0; i < len(all); i++ {
		info, err := m.info(all[i])
		if err != nil {
			return nil, err
		}
		for _, d := range m.dependencies(info) {
			switch {
			case m.builtin[d] || slices.Contains(all, d):
			case m.path[d] == "":
				return nil, fmt.Errorf("module %s needs %s, which the kernel package lacks", all[i], d)
			default:
				all = append(all, d)
			}
		}
	}
	return all, nil
}

// dependencies returns the names of a kernel module's hard dependencies and of its
// available soft and weak ones.
func (m *modules) dependencies(info map[string][]string) []string {
	var ds []string
	for w := range strings.FieldsSeq(strings.Join(slices.Concat(info["softdep"], info["weakdep"]), " ")) {
		if m.path[moduleName(w)] != "" {
			ds = append(ds, moduleName(w))
		}
		ds = append(ds, m.alias[w]...)
	}
	for d := range strings.SplitSeq(strings.Join(info["depends"], ","), ",") {
		if d != "" {
			ds = append(ds, moduleName(d))
		}
	}
	return ds
}

// readModinfo reads the key=value strings of a kernel module's .modinfo section.
func readModinfo(file string) (map[string][]string, error) {
	raw, err := modinfoSection(file)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	info := map[string][]string{}
	for line := range bytes.SplitSeq(raw, []byte{0}) {
		if k, v, ok := strings.Cut(string(line), "="); ok {
			info[k] = append(info[k], v)
		}
	}
	return info, nil
}

func modinfoSection(file string) ([]byte, error) {
	if !strings.HasSuffix(file, ".ko") { // compressed, as in Debian 13
		return runKmod("modinfo", "--null", file)
	}
	f, err := elf.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	s := f.Section(".modinfo")
	if s == nil {
		return nil, errors.New("no .modinfo: not a kernel module")
	}
	return s.Data()
}

var errNoKmod = errors.New("cannot index the kernel modules: install the package kmod")

// runKmod runs one of kmod's tools and returns its output. It starts kmod under the
// tool's name, because the tool's own link is in /usr/sbin, which only root's PATH has.
func runKmod(tool string, args ...string) ([]byte, error) {
	c := exec.Command("kmod", args...)
	c.Args[0] = tool
	var stderr bytes.Buffer
	c.Stderr = &stderr
	out, err := c.Output()
	if errors.Is(err, exec.ErrNotFound) {
		return nil, errNoKmod
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %s (%w)", tool, firstError(stderr.String()), err)
	}
	return out, nil
}
