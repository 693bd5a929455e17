package linux

import (
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/setup"
)

// WriteCredential stores the credential on the pool.
func (m *Machine) WriteCredential(c setup.Credential) error {
	return credential.Store(m.credentialPath(), c)
}

// ReadCredential reads the credential from the pool.
func (m *Machine) ReadCredential() (setup.Credential, error) {
	return credential.Load(m.credentialPath())
}
