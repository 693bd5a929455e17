package image

import (
	"debug/elf"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

// addProgram adds the program at the path root/from to the tree under the given name, together with its
// shared libraries. It finds the libraries by reading ELF headers and never executes anything.
func (t tree) addProgram(root, from, name string, arch string) error {
	src := filepath.Join(root, from)
	t.addFile(name, src, 0o755)
	return t.addLibraries(root, src, arch)
}

// addLibraries adds to the tree the shared libraries that the ELF file needs, directly or indirectly. It
// looks for them under the directory root.
func (t tree) addLibraries(root, file, arch string) error {
	f, err := elf.Open(file)
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	defer f.Close()
	if want := archInfo[arch].elf; f.Machine != want {
		return fmt.Errorf("%s is for %v, the image is for %v", file, f.Machine, want)
	}
	needed, err := f.ImportedLibraries()
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	for _, lib := range needed {
		if err := t.addLibrary(root, lib, arch); err != nil {
			return fmt.Errorf("%s needs %w", filepath.Base(file), err)
		}
	}
	return nil
}

// addLibrary finds the library with the soname lib under the directory root. It adds that library and its
// dependencies to the tree, in a directory that the dynamic loader searches.
func (t tree) addLibrary(root, lib, arch string) error {
	m := archInfo[arch]
	name := filepath.Join("lib", m.triplet, lib)
	if lib == filepath.Base(m.loader) {
		name = m.loader
	}
	if _, ok := t[name]; ok {
		return nil
	}
	searchPath := []string{
		"lib/" + m.triplet, "usr/lib/" + m.triplet, "usr/lib/" + m.triplet + "/systemd",
		"lib", "usr/lib", filepath.Dir(m.loader),
	}
	for _, d := range searchPath {
		p := filepath.Join(root, d, lib)
		real, err := resolveInRoot(root, p)
		if err != nil {
			continue
		}
		t.addFile(name, real, 0o755)
		return t.addLibraries(root, real, arch)
	}
	return fmt.Errorf("%s, which is in none of the packages", lib)
}

// resolveInRoot follows the symlinks at path p as if the directory root were "/", because the links in
// a package that was unpacked there may be absolute.
func resolveInRoot(root, p string) (string, error) {
	for range 16 {
		st, err := os.Lstat(p)
		if err != nil {
			return "", err
		}
		if st.Mode()&os.ModeSymlink == 0 {
			return p, nil
		}
		to, err := os.Readlink(p)
		if err != nil {
			return "", err
		}
		if filepath.IsAbs(to) {
			p = filepath.Join(root, to)
		} else {
			p = filepath.Join(filepath.Dir(p), to)
		}
	}
	return "", fmt.Errorf("%s: too many links", p)
}

// archInfo holds the architecture-specific settings.
var archInfo = map[string]struct {
	elf        elf.Machine
	triplet    string // Debian's library directory
	loader     string // required path of the dynamic loader
	serial     string // first serial port
	hasZFSFuse bool
}{
	"amd64": {elf.EM_X86_64, "x86_64-linux-gnu", "lib64/ld-linux-x86-64.so.2", "ttyS0", true},
	"arm64": {elf.EM_AARCH64, "aarch64-linux-gnu", "lib/ld-linux-aarch64.so.1", "ttyAMA0", false},
}

// checkStatic returns an error unless file is a statically linked program for arch, which
// the image's init program must be.
func checkStatic(file, arch string) error {
	f, err := elf.Open(file)
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	defer f.Close()
	if want := archInfo[arch].elf; f.Machine != want {
		return fmt.Errorf("%s is for %v, the image is for %v", file, f.Machine, want)
	}
	if slices.ContainsFunc(f.Progs, func(p *elf.Prog) bool { return p.Type == elf.PT_INTERP }) {
		return fmt.Errorf("%s is not a static program; build it with CGO_ENABLED=0", file)
	}
	return nil
}
