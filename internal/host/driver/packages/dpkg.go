package packages

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/api"
)

// readDpkgRecords returns the packages that are fully or partly installed. It reads dpkg's status file and
// then its journal, because the changes of a dpkg process that was killed are only in the journal.
func (p *Driver) readDpkgRecords() ([]dpkgRecord, error) {
	var records []dpkgRecord
	position := map[string]int{}
	add := func(r dpkgRecord) {
		if i, found := position[r.qualifiedName()]; found {
			records[i] = r
			return
		}
		position[r.qualifiedName()] = len(records)
		records = append(records, r)
	}
	if err := scanDpkgFile(filepath.Join(p.root, "var/lib/dpkg/status"), add); err != nil {
		return nil, err
	}
	for _, path := range p.glob("var/lib/dpkg/updates/[0-9]*") {
		err := scanDpkgFile(path, add)
		// A running dpkg may have deleted this journal file since it was listed.
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	isRemoved := func(r dpkgRecord) bool { return r.state() == "not-installed" || r.state() == "config-files" }
	return slices.DeleteFunc(records, isRemoved), nil
}

func scanDpkgFile(path string, use func(dpkgRecord)) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	return scanDpkg(f, use)
}

func (r dpkgRecord) qualifiedName() string { return r.name + ":" + r.arch }

// state returns the last word of the status, such as "installed" or "half-configured".
func (r dpkgRecord) state() string { return r.status[strings.LastIndexByte(r.status, ' ')+1:] }

func (r dpkgRecord) isHeld() bool { return strings.HasPrefix(r.status, "hold ") }

// isBeingRemoved reports whether someone has asked dpkg to remove the package.
func (r dpkgRecord) isBeingRemoved() bool {
	return strings.HasPrefix(r.status, "deinstall ") || strings.HasPrefix(r.status, "purge ")
}

// needsReinstall reports whether the package must be unpacked again, which dpkg --configure cannot do.
func (r dpkgRecord) needsReinstall() bool {
	return r.state() == "half-installed" || strings.Contains(r.status, " reinstreq ")
}

// isUnfinished reports whether dpkg has any work left on the package.
func (r dpkgRecord) isUnfinished() bool { return r.state() != "installed" || r.needsReinstall() }

// isHalfInstalled reports whether the package's own files or configuration are incomplete. It is
// false for a package that only waits for dpkg triggers to run.
func (r dpkgRecord) isHalfInstalled() bool {
	return r.needsReinstall() || r.state() == "unpacked" || r.state() == "half-configured"
}

func (r dpkgRecord) installedPackage() api.InstalledPackage {
	// The field Source has the form "NAME" or "NAME (VERSION)".
	source, version, _ := strings.Cut(strings.TrimSuffix(r.source, ")"), " (")
	if isKernelMetapackage(r.name) {
		// The metapackage is built from a source that only signs the kernel, such as
		// linux-signed-amd64. Security advisories name the kernel's real source.
		source, version = api.KernelPackage, ""
	}
	return withSource(api.InstalledPackage{Name: r.name, Arch: r.arch, Version: r.version}, source, version)
}

// findUnfinished returns the packages on which dpkg has work left.
func (p *Driver) findUnfinished() ([]dpkgRecord, error) {
	records, err := p.readDpkgRecords()
	return slices.DeleteFunc(records, func(r dpkgRecord) bool { return !r.isUnfinished() }), err
}

// IsUnfinished reports whether dpkg is known to have work left on a package.
func (p *Driver) IsUnfinished() bool {
	unfinished, _ := p.findUnfinished() // there are none without dpkg
	return len(unfinished) > 0
}

// listStates returns the names of packages, each with its state.
func listStates(records []dpkgRecord) string {
	var names []string
	for _, r := range records {
		names = append(names, r.name+" ("+r.state()+")")
	}
	return listNames(names)
}
