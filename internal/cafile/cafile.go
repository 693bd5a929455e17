// Package cafile saves the CA that a client learns in a rotation, so that it does not return to
// the configured one after a restart.
package cafile

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/sys/atomicfile"
)

type contents struct {
	Configured string `json:"configured"`
	CA         string `json:"ca"`
}

// A File holds the CA that replaces a configured one.
type File struct {
	// Trust is the configured trust, changed to use and update the file.
	Trust client.Trust
	saved atomic.Pointer[[]byte]
}

// Open reads the file at path. Errors in writing it go to warn. A file that is damaged, or was
// written for another configured CA, is ignored: the operator may mean another control plane.
func Open(path string, configured client.Trust, warn func(error)) *File {
	f := &File{Trust: configured}
	id := fmt.Sprintf("%x", sha256.Sum256(append([]byte(configured.Fingerprint), configured.CA...)))
	f.saved.Store(&configured.CA)
	var saved contents
	if b, err := os.ReadFile(path); err == nil && json.Unmarshal(b, &saved) == nil && saved.Configured == id && saved.CA != "" {
		f.Trust.Learned = []byte(saved.CA)
		f.saved.Store(new(f.Trust.Learned))
	}
	f.Trust.OnChange = func(ca []byte) {
		b, err := json.Marshal(contents{id, string(ca)})
		if err == nil {
			err = os.MkdirAll(filepath.Dir(path), 0o700)
		}
		if err == nil {
			err = atomicfile.Replace(path, append(b, '\n'), 0o600)
		}
		if err != nil {
			warn(fmt.Errorf("cannot save the control plane's new CA, so a restart forgets it: %w", err))
			return
		}
		f.saved.Store(&ca)
	}
	return f
}

// Confirmation returns the api.CAConfirmation of the CA that the client would trust after a
// restart.
func (f *File) Confirmation() string { return api.CAConfirmation(*f.saved.Load()) }
