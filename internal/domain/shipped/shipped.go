// Package shipped holds the built-in modules. They are added like any other module and
// also serve as examples.
//
// muster has no hypervisor, storage engine or DNS server of its own. It decides and waits, and these
// modules run libvirt, Ceph and Knot DNS to do the work.
package shipped

import (
	"embed"
	"path"
	"strings"

	"muster.internal/api/module"
)

//go:embed *.yaml */*
var files embed.FS

// A Module is the source of a built-in module: NAME.yaml, or the directory NAME.
type Module struct {
	Name string `json:"module"`
	What string `json:"what"` // the description from its leading comment
	Text []byte `json:"-"`    // the YAML file
}

// Parse returns the module's definition, without a version.
func (m Module) Parse() (module.Module, error) {
	return module.ParseDirectory(m.Name, m.Text, func(dir, name string) ([]byte, error) {
		return files.ReadFile(path.Join(m.Name, dir, name))
	})
}

// All returns the built-in modules, sorted by name.
func All() (all []Module) {
	entries, _ := files.ReadDir(".") // Reading embedded files cannot fail.
	for _, e := range entries {
		if m, found := Find(strings.TrimSuffix(e.Name(), ".yaml")); found {
			all = append(all, m)
		}
	}
	return all
}

// Names returns the sorted names of the built-in modules.
func Names() (names []string) {
	for _, m := range All() {
		names = append(names, m.Name)
	}
	return names
}

// Find returns the built-in module with the given name, and whether there is one.
func Find(name string) (m Module, found bool) {
	if strings.Contains(name, "/") {
		return m, false
	}
	text, err := files.ReadFile(name + "/" + module.DirectoryFile)
	if err != nil {
		text, err = files.ReadFile(name + ".yaml")
	}
	if err != nil {
		return m, false
	}

	// The comment at the top of the file is the module's description.
	var what []string
	for line := range strings.Lines(string(text)) {
		words, isComment := strings.CutPrefix(line, "# ")
		if !isComment {
			break
		}
		what = append(what, strings.TrimSpace(words))
	}
	return Module{name, strings.Join(what, " "), text}, true
}
