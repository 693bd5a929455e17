// Package draft generates the text of a new module from a few choices, for the CLI and the console.
package draft

import (
	"bytes"
	_ "embed"
	"text/template"

	"muster.internal/api"
	"muster.internal/api/module"
)

//go:embed module.tmpl
var moduleTemplate string

// A Module holds the operator's choices for a new module. If VM is set, the module runs a virtual machine.
// Otherwise, if Container is set, it runs a container. With neither, it writes a file on every node.
type Module struct {
	Name string

	Container, Data string // the container image, and the directory that holds its persistent data
	Port            int

	VM, SHA256, Bridge string // VM is the URL of a cloud image
	CPUs               int
	MemoryMiB, DiskMiB int64
	SSHKeys            []string
}

// New returns the default choices.
func New() Module { return Module{Bridge: "br0", CPUs: 2, MemoryMiB: 2 << 10, DiskMiB: 20 << 10} }

// Render returns the commented text of the module, and the parsed module. The error is a CodeInvalid
// problem if the choices make no valid module.
func (d Module) Render() ([]byte, module.Module, error) {
	var text bytes.Buffer
	// The text of a module contains {{ and }} itself, so this template uses other delimiters.
	t := template.Must(template.New("").Delims("<<", ">>").Parse(moduleTemplate))
	if err := t.Execute(&text, d); err != nil {
		return nil, module.Module{}, err
	}
	m, err := module.ParseDraft("", text.Bytes())
	if errs := api.DocumentErrors(err); len(errs) > 0 {
		err = api.InvalidDocument("cannot make a valid module from these values", errs)
	} else if m.Name != d.Name {
		err = api.Problemf(api.CodeInvalid, "%.70q is not a valid name for a module", d.Name)
	}
	return text.Bytes(), m, err
}
