package testbed

import (
	"io/fs"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// ignoredDirectories are the directories in the repository's root that hold output of the Makefile or npm.
var ignoredDirectories = []string{"bin", "dist", "muster-dev", "muster-lab", "node_modules"}

// SourceFiles returns the paths of the repository's regular files, relative to its root and with
// forward slashes. It leaves out the root's hidden entries and build output.
//
// Listing the files also makes Go's test cache run the test again when one of them changes. So a test
// whose subprocess reads the sources should call SourceFiles too.
func SourceFiles(t testing.TB, root string) []string {
	t.Helper()
	var files []string
	for _, top := range listRoot(t, root) {
		files = append(files, filesBelow(t, root, top)...)
	}
	return files
}

// programFilesTemplate makes "go list" print what a package of this module is built from, one path
// on each line. The directory is included because it changes when a file is added.
const programFilesTemplate = `{{if and .Module .Module.Main}}{{.Module.GoMod}}
{{.Dir}}
{{range .GoFiles}}{{$.Dir}}/{{.}}
{{end}}{{range .EmbedFiles}}{{$.Dir}}/{{.}}
{{end}}{{end}}`

// DependOnProgram makes Go's test cache run the test again when the source of cmd/NAME changes. Call it
// from a test that builds the program, because the cache does not see what a subprocess reads.
func DependOnProgram(t testing.TB, name string) {
	t.Helper()
	out, err := exec.Command("go", "list", "-deps", "-f", programFilesTemplate, "muster.internal/cmd/"+name).Output()
	if err != nil {
		t.Fatalf("listing the source of %s: %v", name, err)
	}
	for line := range strings.Lines(string(out)) {
		if _, err := os.Stat(strings.TrimSuffix(line, "\n")); err != nil {
			t.Fatal(err)
		}
	}
}

// listRoot returns the names in the repository's root directory, except hidden ones.
//
// It runs ls to list them. If the test process read the directory itself, its cached result would
// depend on the modification time of every entry, and so be lost with each git command or build.
func listRoot(t testing.TB, root string) []string {
	t.Helper()
	out, err := exec.Command("ls", "-1", root).Output()
	if err != nil {
		t.Fatalf("listing %s: %v", root, err)
	}
	names := strings.Split(strings.TrimSpace(string(out)), "\n")
	return slices.DeleteFunc(names, func(name string) bool { return slices.Contains(ignoredDirectories, name) })
}

// filesBelow returns the regular files at or below top, which is relative to root.
func filesBelow(t testing.TB, root, top string) (files []string) {
	t.Helper()
	err := fs.WalkDir(os.DirFS(root), top, func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.Name() == "node_modules" {
			return fs.SkipDir
		}
		if entry.Type().IsRegular() {
			files = append(files, name)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}
