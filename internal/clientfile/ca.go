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
	// Trust tells a client how to verify the control plane. It consists of the settings given to OpenCA,
	// the CA read from the file, and a callback that saves each new CA to the file.
	Trust client.Trust
	saved atomic.Pointer[[]byte] // the CA in the file, or else the configured CA
}

// OpenCA reads the CA file at path. configuredCA holds the CA or fingerprint from the client's
// configuration. The file is ignored if either has changed since the file was saved. If saving a new CA
// fails later, the error is passed to warn.
func OpenCA(path string, configuredCA client.Trust, warn func(error)) *CA {
	f := &CA{Trust: configuredCA}
	fingerprint, _ := api.ParseFingerprint(configuredCA.Fingerprint) // package client reports an invalid fingerprint
	// This hash is stored in the file, to detect a change of the configured fingerprint or CA.
	id := fmt.Sprintf("%x", sha256.Sum256(append([]byte(fingerprint), configuredCA.CA...)))
	f.saved.Store(&configuredCA.CA)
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

// Confirmation returns the digest by which the client tells the control plane, during a CA rotation,
// which CA certificates it would trust after a restart. See api.CAConfirmation.
func (f *CA) Confirmation() string { return api.CAConfirmation(*f.saved.Load()) }
