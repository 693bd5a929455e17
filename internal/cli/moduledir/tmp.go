package moduledir

import (
	"errors"
	"path"
	"slices"
	"strings"

	"muster.internal/api/module"
)

func isAgentVariable(name string) bool {
	facts := []string{"address", "arch", "firmware", "hostname", "kernel", "node_id", "os", "os_codename", "os_version", "server_uuid"}
	return slices.Contains(facts, name) || strings.HasPrefix(name, "secret_") || strings.HasPrefix(name, "grant_")
}

func readSource(name string, read module.SourceReader) ([]byte, error) {
	errOutside := errors.New("the path must be below the module's directory, or be ../NAME/FILE in another module's")
	isCleanRelative := !path.IsAbs(name) && path.Clean(name) == name && !strings.ContainsAny(name, `\:`)
	if !isCleanRelative || name == "." || name == ".." {
		return nil, errOutside
	}
	rest, isInSibling := strings.CutPrefix(name, "../")
	if !isInSibling {
		return read(".", name)
	}
	sibling, name, found := strings.Cut(rest, "/")
	if !found || sibling == ".." {
		return nil, errOutside
	}
	if _, err := read("../"+sibling, module.DirectoryFile); err != nil {
		return nil, errOutside
	}
	return read("../"+sibling, name)
}
