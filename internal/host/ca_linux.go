package host

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/state"
)

// trust returns the TLS settings of the link's clients, which pass a rotated CA to saveNewCA.
func (c *credentials) trust() client.Trust {
	return client.Trust{CA: []byte(c.credential.CA), OnChange: func(ca []byte) { c.newCA.Store(&ca) }}
}

// certificateTrust is like trust, and adds the node's certificate.
func (c *credentials) certificateTrust() client.Trust {
	t := c.trust()
	t.Pair = c.identity.TLS()
	return t
}

// saveNewCA stores the CA that a client has learned, if any. It goes into the credential.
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
		key, err := l.newClient(c.APIKey, l.trust())
		if err != nil {
			return err
		}
		l.keyClient.Close()
		l.keyClient = key
		l.e.logf("the control plane's CA has changed; saved it")
	}
	l.newCA.CompareAndSwap(ca, nil)
	return nil
}

// mustConfirmCA reports whether a rotation is in progress and this process has not yet
// requested a certificate under it. The request tells the control plane that the CA is saved.
func (c *credentials) mustConfirmCA() bool {
	confirmation := api.CAConfirmation([]byte(c.credential.CA))
	return confirmation != "" && confirmation != c.confirmedCA
}
