// Package packagetest holds the fixtures that the tests of the Go packages "packages" and "driver" share.
package packagetest

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

// Driver is the part of packages.Driver that the helpers use. This package cannot import
// the package "packages", whose own tests import this one.
type Driver interface {
	Change(batch, optional []*resource.Resource) error
	Read(name string) (resource.State, error)
	Refresh() error
	InstalledForTest() (map[string]string, error)
}

// Install installs one package.
func Install(p Driver, want *resource.Package) error {
	return p.Change([]*resource.Resource{{Package: want}}, nil)
}

// MustInstall installs a package and checks that p.Read then reports it as installed. An empty
// version means any.
func MustInstall(t *testing.T, p Driver, name, version string) {
	t.Helper()
	if err := Install(p, &resource.Package{Name: name, Version: version}); err != nil {
		t.Fatal(err)
	}
	current, err := p.Read(name)
	if err != nil {
		t.Fatal(err)
	}
	hasVersion := version == "" || current[resource.FieldVersion] == version
	if current[resource.FieldType] != "installed" || !hasVersion {
		t.Errorf("%s: %v", name, current)
	}
}

// ExpectInstallError checks that an install fails with an error that contains all the words.
func ExpectInstallError(t *testing.T, p Driver, name, version string, words ...string) {
	t.Helper()
	err := Install(p, &resource.Package{Name: name, Version: version})
	if err == nil {
		t.Fatalf("%s %s was installed", name, version)
	}
	for _, w := range words {
		if !strings.Contains(err.Error(), w) {
			t.Errorf("%q is not in: %v", w, err)
		}
	}
}

// ExpectInstalled compares the installed packages with want, a sorted list of NAME=VERSION.
func ExpectInstalled(t *testing.T, p Driver, want string) {
	t.Helper()
	all, err := p.InstalledForTest()
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for name, version := range all {
		// Ignore dpkg itself, and names that are qualified with an architecture.
		if name != "dpkg" && !strings.Contains(name, ":") && !strings.HasSuffix(name, ".noarch") {
			got = append(got, name+"="+version)
		}
	}
	slices.Sort(got)
	if strings.Join(got, " ") != want {
		t.Fatalf("installed: %q; want %q", got, want)
	}
}

// MustRefresh refreshes the package index, and ends the test if that fails.
func MustRefresh(t *testing.T, p Driver) {
	t.Helper()
	if err := p.Refresh(); err != nil {
		t.Fatal(err)
	}
}

// WriteBelow writes files, keyed by their path below root, and creates their directories.
func WriteBelow(t *testing.T, root string, files map[string]string) {
	t.Helper()
	for name, text := range files {
		path := filepath.Join(root, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
}
