package cli

import (
	"embed"
	"fmt"
	"io"
	"io/fs"
	"path"
	"strings"

	"muster.internal/api/module"
)

// shipped holds the built-in modules. They are added like any other module and also
// serve as examples.
//
//go:embed modules
var shipped embed.FS

// A shippedModule is a built-in module's name and the description from its leading
// comment.
type shippedModule struct {
	Name string `json:"module"`
	What string `json:"what"`
}

func shippedModules() ([]shippedModule, error) {
	files, err := fs.Glob(shipped, "modules/*.yaml")
	if err != nil {
		return nil, err
	}
	var all []shippedModule
	for _, file := range files {
		text, err := shipped.ReadFile(file)
		if err != nil {
			return nil, err
		}
		what := ""
		for line := range strings.Lines(string(text)) {
			word, comment := strings.CutPrefix(line, "# ")
			if !comment {
				break
			}
			what += strings.TrimSpace(word) + " "
		}
		all = append(all, shippedModule{strings.TrimSuffix(path.Base(file), ".yaml"), strings.TrimSpace(what)})
	}
	return all, nil
}

func readShipped(name string) (module.Module, error) {
	text, err := shipped.ReadFile("modules/" + name + ".yaml")
	if err != nil {
		return module.Module{}, usagef("no built-in module is named %.40q; available modules: %s", name, strings.Join(shippedNames(), ", "))
	}
	return module.ParseDraft(name, text)
}

func shippedNames() (names []string) {
	all, _ := shippedModules() // Reading embedded files cannot fail.
	for _, m := range all {
		names = append(names, m.Name)
	}
	return names
}

func (a *app) showShipped() error {
	all, err := shippedModules()
	if err != nil {
		return err
	}
	return a.printResult(all, func(w io.Writer) {
		for _, m := range all {
			fmt.Fprintf(w, "%s\n  %s\n", m.Name, m.What)
		}
	})
}
