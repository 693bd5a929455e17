package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// licenseFile matches the names of the files that a license requires a distributor to pass on.
var licenseFile = regexp.MustCompile(`^(?:\w+-)?(?i:licen[cs]e|copying|notice|patents)(?:[-_.][-A-Z0-9]+)?(?:\.txt|\.md)?$`)

// A goPackage is the part of the output of "go list -json" that says where a package comes from.
type goPackage struct {
	ImportPath string
	Dir        string
	Root       string
	EmbedFiles []string
	Module     *struct{ Path, Version, Dir string } // nil in the standard library
}

// writeLicenses writes muster's license, and then that of each library that the programs link or embed.
// It fails if a library has none, because it could then not be distributed.
func writeLicenses(w io.Writer, programs []string) error {
	args := []string{"list", "-deps", "-json=ImportPath,Dir,Root,EmbedFiles,Module"}
	for _, program := range programs {
		args = append(args, "./cmd/"+program)
	}
	list, err := runGo(args...)
	if err != nil {
		return err
	}
	files := map[string]string{}
	for decoder := json.NewDecoder(bytes.NewReader(list)); decoder.More(); {
		var p goPackage
		if err := decoder.Decode(&p); err != nil {
			return err
		}
		if err := p.addLicenses(files); err != nil {
			return err
		}
	}

	if err := copyFile(w, "LICENSE"); err != nil {
		return err
	}
	fmt.Fprint(w, "\nThe programs also contain the following works, under their own licenses.\n")
	rule := strings.Repeat("=", 78)
	for _, title := range slices.Sorted(maps.Keys(files)) {
		fmt.Fprintf(w, "\n%s\n%s\n%[1]s\n\n", rule, title)
		if err := copyFile(w, files[title]); err != nil {
			return err
		}
	}
	return nil
}

// addLicenses adds the paths of the package's licenses to files, each under a title that names its work.
func (p goPackage) addLicenses(files map[string]string) error {
	if p.Module == nil {
		files["Go's standard library: LICENSE"] = filepath.Join(p.Root, "LICENSE")
		return nil
	}
	if p.Module.Version == "" { // muster itself, whose console embeds libraries for the browser
		for _, file := range p.EmbedFiles {
			if licenseFile.MatchString(path.Base(file)) {
				files["web console: "+path.Base(file)] = filepath.Join(p.Dir, file)
			}
		}
		return nil
	}
	// A directory that a library has taken from another has a license of its own.
	found := false
	for dir := p.Dir; strings.HasPrefix(dir, p.Module.Dir); dir = filepath.Dir(dir) {
		entries, err := os.ReadDir(dir)
		if err != nil {
			return err
		}
		for _, entry := range entries {
			if entry.IsDir() || !licenseFile.MatchString(entry.Name()) {
				continue
			}
			file := filepath.Join(dir, entry.Name())
			files[fmt.Sprintf("%s %s: %s", p.Module.Path, p.Module.Version, strings.TrimPrefix(file, p.Module.Dir+"/"))] = file
			found = true
		}
	}
	if !found {
		return fmt.Errorf("%s has no license file, so it may not be distributed; replace that dependency", p.ImportPath)
	}
	return nil
}

func copyFile(w io.Writer, name string) error {
	text, err := os.ReadFile(name)
	if err != nil {
		return err
	}
	_, err = w.Write(text)
	return err
}
