// Package credential stores a machine's credential and identity in files that are
// written atomically and readable only by their owner.
//
// Errors must never quote the contents of these files.
package credential

import (
	"encoding/json"
	"fmt"
	"os"

	"muster.internal/api/strictjson"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/atomicfile"
)

// Store writes a credential to a file that only its owner can read.
func Store(path string, c setup.Credential) error {
	b, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return atomicfile.Replace(path, append(b, '\n'), 0o600)
}

// Load reads a credential. An empty or truncated file is an error, so that the caller does not
// mistake it for a missing credential and register the machine again. The error does not quote the file.
func Load(path string) (setup.Credential, error) {
	var c setup.Credential
	b, err := os.ReadFile(path)
	if err != nil {
		return c, err
	}
	incomplete := fmt.Errorf("%s %w", path, ErrDamaged)
	if err := strictjson.UnmarshalKnown(b, &c); err != nil {
		return setup.Credential{}, incomplete // the parse error could quote the key
	}
	if c.APIKey == "" || c.URL == "" || c.ServerUUID == "" {
		return setup.Credential{}, incomplete
	}
	return c, nil
}
