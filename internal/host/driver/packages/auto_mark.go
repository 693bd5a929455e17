package packages

import (
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
)

// IsAutomatic reports whether a package is marked as installed only as a dependency, so that
// autoremove may remove it. It always returns false with pacman and apk.
func (p *Driver) IsAutomatic(name string) (bool, error) {
	current, err := p.Read(name)
	if err != nil {
		return false, err
	}
	m := managers[p.name]
	if current == nil || m.listAutomatic == nil {
		return false, nil
	}
	if p.automatic == nil {
		p.automatic, err = m.listAutomatic(p, m)
	}
	return p.automatic[name], err
}

// SetAutomatic marks packages as automatically or manually installed, with one command, and checks that the
// marks have changed. It skips the packages that have the mark or are not installed.
func (p *Driver) SetAutomatic(names []string, automatic bool) error {
	names, err := p.lackingMark(names, automatic)
	if err != nil {
		return err
	}
	if len(names) == 0 {
		return nil
	}
	m := managers[p.name]
	p.automatic = nil // discard the cached marks
	alternatives := m.markManual
	if automatic {
		alternatives = m.markAutomatic
	}
	// Try the alternative commands until one succeeds, or finds the package manager busy.
	var out string
	for _, command := range alternatives {
		out, err = p.runToEnd(m, slices.Concat(command, names))
		if err == nil || isBusy(err) {
			break
		}
	}
	if err != nil {
		return explainFailure(err, out)
	}
	names, err = p.lackingMark(names, automatic)
	if err != nil {
		return err
	}
	if len(names) > 0 {
		return errors.New(p.name + " kept the previous mark of " + listNames(names))
	}
	return nil
}

// lackingMark returns those of the named packages that are installed, and do not have the given mark.
func (p *Driver) lackingMark(names []string, automatic bool) (lacking []string, err error) {
	for _, name := range names {
		isAutomatic, err := p.IsAutomatic(name)
		if err != nil {
			return nil, err
		}
		if p.installed[name] != "" && isAutomatic != automatic {
			lacking = append(lacking, name)
		}
	}
	return lacking, nil
}

// listAutomaticDebs returns which packages apt has marked as automatically installed. It reads apt's
// file directly, because running apt-mark would load the package lists in every apply.
func (p *Driver) listAutomaticDebs(*manager) (map[string]bool, error) {
	automatic := map[string]bool{}
	err := scanDpkgFile(filepath.Join(p.root, "var/lib/apt/extended_states"), func(r dpkgRecord) {
		automatic[r.qualifiedName()] = r.automatic
		// A package of the native architecture, or of the architecture "all", is also looked up by its plain
		// name. The native architecture is that of the installed package dpkg. apt records a package of the
		// architecture "all" under the native one, so NAME:all is set too.
		if p.installed[r.name+":all"] != "" || p.installed["dpkg:"+r.arch] != "" {
			automatic[r.name], automatic[r.name+":all"] = r.automatic, r.automatic
		}
	})
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return automatic, nil
}

func (p *Driver) listAutomaticRPMs(m *manager) (map[string]bool, error) {
	automatic := map[string]bool{}
	command := slices.Concat(dnf, []string{"--disablerepo=*", "repoquery", "--installed", "--queryformat", "%{name}|%{arch}|%{reason}\n"})
	err := p.query(m, command, "|", func(f []string) {
		// The reason for the installation is "dependency" or "weak-dependency".
		if len(f) == 3 && strings.HasSuffix(strings.ToLower(f[2]), "dependency") {
			automatic[f[0]], automatic[f[0]+"."+f[1]] = true, true
		}
	})
	if err != nil {
		return nil, err
	}
	return automatic, nil
}
