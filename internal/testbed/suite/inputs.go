//go:build linux

package main

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"muster.internal/internal/testbed"
)

const modulePrefix = "muster.internal/"

// A tree is a snapshot of the files that git does not ignore, committed or not. Names are relative to the repository.
type tree struct {
	names   []string             // sorted
	digests map[string]string    // by name: the digest of a file's content, or a directory's listing
	sources map[string][]byte    // the content of each Go file
	written map[string]time.Time // when each file was last modified

	// The imports ignore build constraints, because tests also build programs for other systems.
	imports     map[string][]string // the directories that each directory's package imports
	testImports map[string][]string // the directories that each directory's tests and testdata import
	embedsData  map[string]bool     // the directories whose package embeds its testdata
	programs    []string            // the directories of the programs that any test may build
}

func readTree() (*tree, error) {
	listed, err := git("ls-files", "-z", "--cached", "--others", "--exclude-standard")
	if err != nil {
		return nil, err
	}
	t := &tree{digests: map[string]string{}, sources: map[string][]byte{}, written: map[string]time.Time{},
		imports: map[string][]string{}, testImports: map[string][]string{}, embedsData: map[string]bool{}}
	names := strings.FieldsFunc(listed, func(r rune) bool { return r == 0 })
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if err := t.addFile(name); err != nil {
			return nil, err
		}
	}
	return t, nil
}

func git(args ...string) (string, error) {
	c := exec.Command("git", args...)
	c.Stderr = os.Stderr
	out, err := c.Output()
	if err != nil {
		return "", fmt.Errorf("git %s: %w", args[0], err)
	}
	return strings.TrimSuffix(string(out), "\n"), nil
}

// addFile records a file's digest and modification time, and its imports if it is a Go file.
func (t *tree) addFile(name string) error {
	info, err := os.Lstat(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // it was deleted, but git still tracks it
	}
	if err != nil {
		return err
	}
	if info.IsDir() {
		return nil // git lists a nested repository as one entry
	}
	target, _ := os.Readlink(name) // it is empty unless the file is a symbolic link
	content, err := os.ReadFile(name)
	if err != nil && target == "" { // a link may lead to a directory, or nowhere
		return err
	}
	executable := info.Mode()&0o100 != 0
	t.names = append(t.names, name)
	t.digests[name] = fmt.Sprintf("%x %t %q", sha256.Sum256(content), executable, target)
	t.written[name] = info.ModTime()
	// Add the file to its directory's listing, and each new directory to the listing of its parent.
	for entry := name; entry != "."; entry = path.Dir(entry) {
		parent := path.Dir(entry)
		parentIsListed := t.digests[parent] != ""
		t.digests[parent] += path.Base(entry) + "\n"
		if parentIsListed {
			break
		}
	}
	if path.Ext(name) == ".go" {
		t.addSource(name, content)
	}
	return nil
}

// addSource records a Go file's content, and which of this module's packages it imports.
func (t *tree) addSource(name string, content []byte) {
	t.sources[name] = content
	file, err := parser.ParseFile(token.NewFileSet(), name, content, parser.ImportsOnly)
	if err != nil {
		return // the compiler reports the syntax error when a test needs the file
	}
	var imported []string
	for _, spec := range file.Imports {
		if dir, ok := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), modulePrefix); ok {
			imported = append(imported, dir)
		}
	}
	dir, forTests := testOwner(name)
	if forTests {
		t.testImports[dir] = append(t.testImports[dir], imported...)
		return
	}
	t.imports[dir] = append(t.imports[dir], imported...)
	if embedsTestdata.Match(content) {
		t.embedsData[dir] = true
	}
	// Any test may build any of the repository's programs. The benchmarks are the exception, because
	// only their own tests use them.
	if file.Name.Name == "main" && !strings.HasPrefix(dir, "bench/") {
		t.programs = append(t.programs, dir)
	}
}

var embedsTestdata = regexp.MustCompile(`\n\t*//go:embed .*testdata`)

// testOwner returns the directory of the file's package, and whether the file is a test or testdata.
func testOwner(name string) (dir string, forTests bool) {
	if before, _, found := strings.Cut("/"+name, "/testdata/"); found {
		return path.Clean("." + before), true
	}
	return path.Dir(name), strings.HasSuffix(name, "_test.go")
}

func isTestSource(name string) bool {
	return strings.HasSuffix(name, "_test.go") && !strings.Contains("/"+name, "/testdata/")
}

// page matches the names of the documentation files. No program embeds them, and no script reads them.
var page = regexp.MustCompile(`^(docs/.*\.(md|png)|(examples/)?[^/]*\.md)$`)

// inputs returns the files on which a part of the test suite depends, even if its tests do not open
// them.
//
// Nothing records which files a compiler or a script reads, so every file counts as an input unless it
// is known to be irrelevant to the part.
func (t *tree) inputs(p part) []string {
	if p.name == "go" {
		return t.names // this part also tests every documentation page
	}
	if len(p.tests) == 0 {
		// These parts run the linters, the race detector or the fuzzers on all packages. The
		// documentation has no effect on them.
		return slices.DeleteFunc(slices.Clone(t.names), page.MatchString)
	}
	tested, compiled := map[string]bool{}, map[string]bool{}
	for _, test := range p.tests {
		tested[test.dir] = true
		t.addDependencies(compiled, test.dir)
		t.addDependencies(compiled, t.testImports[test.dir]...)
	}
	t.addDependencies(compiled, t.programs...)
	// Leave out other packages' tests, Go files that are not compiled, and the documentation.
	return slices.DeleteFunc(slices.Clone(t.names), func(name string) bool {
		if owner, forTests := testOwner(name); forTests {
			return !tested[owner] && !t.embedsData[owner]
		}
		if path.Ext(name) == ".go" {
			return !compiled[path.Dir(name)]
		}
		return page.MatchString(name)
	})
}

// addDependencies adds the directories to the set, with all that they import directly or indirectly.
func (t *tree) addDependencies(set map[string]bool, dirs ...string) {
	for _, dir := range dirs {
		if !set[dir] {
			set[dir] = true
			t.addDependencies(set, t.imports[dir]...)
		}
	}
}

// key returns a hash of the content of the given files and directories, the version of Go, and the
// variables that configure tests, such as MUSTER_UPGRADE_FROM. A saved test result stays valid for as
// long as this hash does not change.
func (t *tree) key(inputs, opened []string) string {
	hash := sha256.New()
	fmt.Fprintln(hash, runtime.Version())
	for _, variable := range slices.Sorted(slices.Values(os.Environ())) {
		if strings.HasPrefix(variable, "MUSTER_") && !strings.HasPrefix(variable, testbed.SuiteVariable+"=") {
			fmt.Fprintln(hash, variable)
		}
	}
	for _, name := range slices.Concat(inputs, opened) {
		fmt.Fprintln(hash, name, t.digests[name])
	}
	return fmt.Sprintf("%x", hash.Sum(nil))
}

// rewrittenSince reports whether one of the files was written after the earlier snapshot. It detects an
// edit that was reverted, as by git stash and git stash pop, which a comparison of contents would miss.
func (t *tree) rewrittenSince(earlier *tree, names []string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return !t.written[name].Equal(earlier.written[name]) })
}

// readOpened returns the repository's files and directories that tests have opened or looked for. The
// argument is the directory of the tests' logs, which is laid out as testbed.OpenedVariable
// describes.
func readOpened(logs string) ([]string, error) {
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	logs = filepath.Clean(logs) // so that it is a prefix of the paths that WalkDir passes
	opened := map[string]bool{}
	err = filepath.WalkDir(logs, func(log string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() {
			return nil
		}
		text, err := os.ReadFile(log)
		if err != nil {
			return err
		}
		for _, file := range loggedFiles(string(text), strings.TrimPrefix(filepath.Dir(log), logs)) {
			if name, err := filepath.Rel(root, file); err == nil && filepath.IsLocal(name) {
				opened[name] = true
			}
		}
		return nil
	})
	return slices.Sorted(maps.Keys(opened)), err
}

// loggedFiles returns the absolute paths in the log of a test process that started in dir.
func loggedFiles(log, dir string) []string {
	var files []string
	for line := range strings.SplitSeq(log, "\n") {
		operation, file, _ := strings.Cut(line, " ")
		if !filepath.IsAbs(file) {
			file = filepath.Join(dir, file)
		}
		switch operation {
		case "chdir":
			dir = file
		case "open", "stat":
			files = append(files, file)
		}
	}
	return files
}
