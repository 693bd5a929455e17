package clientfile

import (
	"crypto/sha256"
	"fmt"
	"sync/atomic"

	"muster.internal/api"
	"muster.internal/client"
)

// A CA is a file in which a client saves the control plane's new CA after a CA rotation, so that it
// still trusts the control plane after a restart.
type CA struct {
	// Trust is the configured trust, changed to use and update the file.
	Trust client.Trust
	saved atomic.Pointer[[]byte] // the CA in the file, or else the configured CA
}

// OpenCA reads the file at path. Its CA counts only if it was saved for the same configured trust.
// Errors in writing the file later go to warn.
func OpenCA(path string, configured client.Trust, warn func(error)) *CA {
	f := &CA{Trust: configured}
	fingerprint, _ := api.ParseFingerprint(configured.Fingerprint) // package client reports an invalid fingerprint
	id := fmt.Sprintf("%x", sha256.Sum256(append([]byte(fingerprint), configured.CA...)))
	f.saved.Store(&configured.CA)
	if saved := load(path, id).CA; saved != "" {
		f.Trust.Learned = []byte(saved)
		f.saved.Store(new(f.Trust.Learned))
	}
	f.Trust.OnChange = func(ca []byte) {
		if err := save(path, contents{Configured: id, CA: string(ca)}); err != nil {
			warn(fmt.Errorf("cannot save the control plane's new CA, so a restart forgets it: %w", err))
			return
		}
		f.saved.Store(&ca)
	}
	return f
}

// Confirmation returns the api.CAConfirmation of the CA that the client would trust after a
// restart.
func (f *CA) Confirmation() string { return api.CAConfirmation(*f.saved.Load()) }
