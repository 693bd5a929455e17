package linux

import (
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/setup"
)

// WriteCredential stores the node's credential on the storage pool.
func (m *Machine) WriteCredential(c setup.Credential) error {
	return credential.Store(m.credentialPath(), c)
}

// ReadCredential reads the node's credential from the storage pool.
func (m *Machine) ReadCredential() (setup.Credential, error) {
	return credential.Load(m.credentialPath())
}
