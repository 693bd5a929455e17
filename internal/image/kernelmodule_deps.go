package image

import (
	"bytes"
	"debug/elf"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// ModulesFile is the file in an image that lists the kernel modules to load, one path
// per line, in dependency order.
const ModulesFile = "/modules.list"

// modules indexes the loadable kernel modules of a kernel package. Dependencies are
// read from each module's .modinfo section, so depmod is not needed.
type modules struct {
	dir     string            // lib/modules/VERSION
	path    map[string]string // by name, with underscores
	builtin map[string]bool
	alias   map[string]string // only for ciphers and checksums, which softdeps refer to by alias
}

func moduleName(file string) string {
	n, _, _ := strings.Cut(filepath.Base(file), ".")
	return strings.ReplaceAll(n, "-", "_")
}

func readModules(dir string) (*modules, error) {
	m := &modules{dir: dir, path: map[string]string{}, builtin: map[string]bool{}, alias: map[string]string{}}
	err := filepath.WalkDir(filepath.Join(dir, "kernel"), func(p string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() || !strings.Contains(e.Name(), ".ko") {
			return err
		}
		m.path[moduleName(p)] = p
		if !strings.Contains(p, "/crypto/") && !strings.Contains(p, "/lib/") || !strings.HasSuffix(p, ".ko") {
			return nil
		}
		info, err := readModinfo(p)
		for _, a := range info["alias"] {
			if _, taken := m.alias[a]; !taken {
				m.alias[a] = moduleName(p)
			}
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

// loadOrder returns the files of the wanted kernel modules and their dependencies,
// dependencies first. absent lists the wanted modules that the kernel lacks.
func (m *modules) loadOrder(wanted []string) (files, absent []string, err error) {
	done := map[string]bool{}
	var visit func(name string, chain []string) error
	visit = func(name string, chain []string) error {
		name = strings.ReplaceAll(name, "-", "_")
		if slices.Contains(chain, name) {
			return fmt.Errorf("kernel modules have a dependency cycle: %s", strings.Join(append(chain, name), " "))
		}
		if done[name] || m.builtin[name] {
			return nil
		}
		p, ok := m.path[name]
		if !ok {
			if len(chain) > 0 {
				return fmt.Errorf("module %s needs %s, which the kernel package lacks", chain[len(chain)-1], name)
			}
			absent = append(absent, name)
			return nil
		}
		done[name] = true
		info, err := readModinfo(p)
		if err != nil {
			return err
		}
		for _, d := range m.dependencies(info) {
			if err := visit(d, append(chain, name)); err != nil {
				return err
			}
		}
		files = append(files, p)
		return nil
	}
	for _, w := range wanted {
		if err := visit(w, nil); err != nil {
			return nil, nil, err
		}
	}
	return files, absent, nil
}

// dependencies returns a kernel module's hard dependencies and its available "pre" soft
// dependencies. The latter are included because no modprobe runs to load them.
func (m *modules) dependencies(info map[string][]string) []string {
	var ds []string
	for _, d := range info["softdep"] {
		pre := false
		for w := range strings.FieldsSeq(d) {
			switch {
			case strings.HasSuffix(w, ":"):
				pre = w == "pre:"
			case pre && m.path[strings.ReplaceAll(w, "-", "_")] != "":
				ds = append(ds, w)
			case pre && m.alias[w] != "":
				ds = append(ds, m.alias[w])
			}
		}
	}
	for _, d := range info["depends"] {
		ds = append(ds, strings.FieldsFunc(d, func(r rune) bool { return r == ',' })...)
	}
	return ds
}

// readModinfo reads the key=value strings of a kernel module's .modinfo section.
func readModinfo(file string) (map[string][]string, error) {
	if !strings.HasSuffix(file, ".ko") {
		return nil, fmt.Errorf("%s is compressed: only kernels with uncompressed modules are supported (Debian 12)", file)
	}
	f, err := elf.Open(file)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	defer f.Close()
	s := f.Section(".modinfo")
	if s == nil {
		return nil, fmt.Errorf("%s: no .modinfo: not a kernel module", file)
	}
	raw, err := s.Data()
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
