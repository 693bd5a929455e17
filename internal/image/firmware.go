package image

import (
	"context"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// firmwarePackages lists the Debian packages that are searched for the firmware files that an initrd's
// kernel modules need. A Debian release need not have all of these packages.
var firmwarePackages = strings.Fields(`firmware-linux-free firmware-misc-nonfree firmware-intel-misc firmware-bnx2 firmware-bnx2x
	firmware-cavium firmware-myricom firmware-netronome firmware-netxen firmware-qlogic firmware-realtek`)

// isLocalFirmware reports whether an element of Options.Firmware is a path rather than a
// package.
func isLocalFirmware(name string) bool { return strings.Contains(name, "/") }

// fetchFirmware returns the firmware files that the kernel modules selected in d need, and all the files of
// the packages and paths in g.Firmware. The result is keyed by path below lib/firmware.
func (g *variantInputs) fetchFirmware(ctx context.Context, a *apt, d drivers) (tree, error) {
	files := tree{}
	if err := files.addExtraFirmware(ctx, a, g.Firmware); err != nil {
		return files, err
	}
	if !kernelFlavors[g.Kernel].physical {
		return files, nil // a kernel for virtual machines gets only the firmware that was asked for
	}
	packages, err := a.available(ctx, firmwarePackages)
	if err != nil {
		return nil, err
	}
	if !slices.Contains(packages, "firmware-misc-nonfree") {
		return nil, fmt.Errorf("cannot add firmware: the mirror lacks the component non-free-firmware of Debian %s; "+
			"use another one with muster image build --mirror", g.Release)
	}
	offered, err := a.firmwareOf(ctx, packages)
	if err != nil {
		return nil, err
	}
	lacking, err := files.addNamedFirmware(d, offered)
	if len(lacking) > 0 {
		a.logf("no firmware found for %s; if a machine needs it, build an image with muster image build --firmware", strings.Join(lacking, ", "))
	}
	return files, err
}

// addNamedFirmware copies into t the offered files that the kernel modules selected in d list as their
// firmware. It returns the modules for which none of the listed files was found. One file is enough, because
// most modules list several alternatives.
func (t tree) addNamedFirmware(d drivers, offered tree) (lacking []string, err error) {
	for _, module := range d.selected {
		info, err := d.modules.info(module)
		if err != nil {
			return nil, err
		}
		found := false
		for _, pattern := range info["firmware"] {
			for name, e := range offered {
				if ok, _ := path.Match(pattern, name); ok {
					t[name] = e
				}
			}
			// The tree may also have a matching file that the operator has added.
			for name := range t {
				ok, _ := path.Match(pattern, strings.TrimPrefix(name, "updates/"))
				found = found || ok
			}
		}
		if !found && len(info["firmware"]) > 0 {
			lacking = append(lacking, module)
		}
	}
	return lacking, nil
}

// addExtraFirmware adds all the firmware in the given packages, directories and files.
func (t tree) addExtraFirmware(ctx context.Context, a *apt, sources []string) error {
	for _, source := range sources {
		load := a.packagedFirmware
		if isLocalFirmware(source) {
			load = localFirmware
		}
		files, err := load(ctx, source)
		if err != nil {
			return fmt.Errorf("cannot add firmware %s: %w", source, err)
		}
		if len(files) == 0 {
			return fmt.Errorf("cannot add firmware %s: it contains no firmware files", source)
		}
		maps.Copy(t, files)
	}
	return nil
}

func (a *apt) packagedFirmware(ctx context.Context, name string) (tree, error) {
	found, err := a.available(ctx, []string{name})
	if err != nil {
		return nil, err
	}
	if len(found) == 0 {
		return nil, fmt.Errorf("there is no such package in Debian %s; name a package such as firmware-qlogic, or a local path such as ./%s", a.release, name)
	}
	return a.firmwareOf(ctx, found)
}

// localFirmware returns a file, or the files of a directory that is laid out like
// /lib/firmware. They go in "updates", which the kernel prefers to packaged firmware.
func localFirmware(_ context.Context, source string) (tree, error) {
	st, err := os.Stat(source)
	if err != nil {
		return nil, err
	}
	files := tree{}
	if !st.IsDir() {
		files.addFile("updates/"+filepath.Base(source), source, 0o644)
		return files, nil
	}
	return files, files.addFilesBelow("updates", "/", source)
}

// firmwareOf downloads packages and returns their firmware files.
func (a *apt) firmwareOf(ctx context.Context, packages []string) (tree, error) {
	debs, err := a.download(ctx, packages)
	if err != nil {
		return nil, err
	}
	root, err := a.unpack(ctx, debs)
	if err != nil {
		return nil, err
	}
	files := tree{}
	for _, dir := range []string{"lib/firmware", "usr/lib/firmware"} {
		if _, err := os.Stat(filepath.Join(root, dir)); err != nil {
			continue
		}
		if err := files.addFilesBelow("", root, filepath.Join(root, dir)); err != nil {
			return nil, err
		}
	}
	return files, nil
}

// addFilesBelow adds all files under the directory dir to t, with prefix in front of their relative paths.
// It resolves symlinks as if chrooted into the directory root, and skips those that lead to no file, such as
// links into another package.
func (t tree) addFilesBelow(prefix, root, dir string) error {
	return fs.WalkDir(os.DirFS(dir), ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		real, _ := resolveInRoot(root, filepath.Join(dir, name))
		if st, err := os.Stat(real); err == nil && st.Mode().IsRegular() {
			t.addFile(path.Join(prefix, name), real, 0o644)
		}
		return nil
	})
}

// available returns those of the packages that the release has.
func (a *apt) available(ctx context.Context, names []string) ([]string, error) {
	// apt would read an unknown plain name as a regular expression. It also fails if nothing
	// matches, so the pattern includes the package apt, which always exists.
	var patterns []string
	for _, n := range names {
		patterns = append(patterns, "?exact-name("+n+")")
	}
	out, err := a.run(ctx, "", "apt-cache", "show", "--no-all-versions", "?or(?exact-name(apt),"+strings.Join(patterns, ",")+")")
	return slices.DeleteFunc(slices.Clone(names), func(n string) bool { return !strings.Contains("\n"+out, "\nPackage: "+n+"\n") }), err
}
