package host

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/state"
)

// trust returns the TLS settings for a client of the control plane. If the client learns that the CA was
// rotated, it leaves the new CA in c.newCA for saveNewCA.
func (c *credentials) trust() client.Trust {
	return client.Trust{CA: []byte(c.credential.CA), OnChange: func(ca []byte) { c.newCA.Store(&ca) }}
}

// certificateTrust is like trust, and adds the node's certificate.
func (c *credentials) certificateTrust() client.Trust {
	t := c.trust()
	t.Pair = c.identity.TLS()
	return t
}

// saveNewCA writes a rotated CA into the credential file, if a client has learned of one, and recreates
// the client that authenticates with the agent key.
func (l *link) saveNewCA() error {
	ca := l.newCA.Load()
	if ca == nil {
		return nil
	}
	if string(*ca) != l.credential.CA {
		c := l.credential
		c.CA = string(*ca)
		if err := l.withLock(func(*state.Dir) error { return credential.Store(credentialFile(l.dir), c) }); err != nil {
			return fmt.Errorf("cannot save the control plane's new CA: %w", err)
		}
		l.credential = c
		keyClient, err := l.newClient(c.APIKey, l.trust())
		if err != nil {
			return err
		}
		l.keyClient.Close()
		l.keyClient = keyClient
		l.e.logf("the control plane's CA has changed; saved it")
	}
	l.newCA.CompareAndSwap(ca, nil) // unless a client has learned of another CA meanwhile
	return nil
}

// mustConfirmCA reports whether the CA is being rotated and this process has not requested a certificate
// since it saved the new CA. That request tells the control plane that the node trusts the new CA.
func (c *credentials) mustConfirmCA() bool {
	confirmation := api.CAConfirmation([]byte(c.credential.CA))
	return confirmation != "" && confirmation != c.confirmedCA
}
