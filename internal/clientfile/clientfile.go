// Package clientfile saves what a client learns about its control plane, so that a restart does
// not return it to an address that is gone or to a CA that was retired.
//
// A file that is damaged, or was written for another configuration, is ignored: an operator who
// changes the configuration may mean another control plane.
package clientfile

import (
	"encoding/json"
	"os"
	"path/filepath"

	"muster.internal/internal/sys/atomicfile"
)

// contents is the format of the address file and of the CA file.
type contents struct {
	Configured string   `json:"configured"` // identifies the configuration for which the file was saved
	Addresses  []string `json:"addresses,omitempty"`
	CA         string   `json:"ca,omitempty"`
}

// load returns the contents of the file at path. configID identifies the client's current configuration.
// The result is empty if the file is unreadable, or was saved for another configuration.
func load(path, configID string) (saved contents) {
	// A booter reads the file as root, in the directory of its unprivileged user, so no link may lead out of it.
	dir, err := os.OpenRoot(filepath.Dir(path))
	if err != nil {
		return contents{}
	}
	defer dir.Close()
	b, err := dir.ReadFile(filepath.Base(path))
	if err != nil {
		return contents{}
	}
	if err := json.Unmarshal(b, &saved); err != nil {
		return contents{}
	}
	if saved.Configured != configID {
		return contents{}
	}
	return saved
}

func save(path string, c contents) error {
	b, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return atomicfile.Replace(path, append(b, '\n'), 0o600)
}
