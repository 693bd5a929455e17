package host

import (
	"errors"
	"io/fs"

	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/setup"
)

// This file keeps the node's credentials in the state directory, as nodeclient.Store requires.

// nextCredentialFile returns the path that holds the new credential during a key rotation (muster
// machine credential rekey).
func nextCredentialFile(dir string) string { return credentialFile(dir) + ".next" }

func (l *link) LoadCredentials() (c nodeclient.Credentials, err error) {
	if c.Current, err = credential.Load(credentialFile(l.dir)); err != nil {
		return c, err
	}
	if c.Current.APIKey != l.apiKey {
		return c, agent.ErrReplaced
	}
	c.Identity, err = credential.LoadIdentity(identityFile(l.dir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return c, err
	}
	l.nodeID = c.Identity.NodeID()
	next, err := credential.Load(nextCredentialFile(l.dir))
	if errors.Is(err, fs.ErrNotExist) {
		return c, nil
	}
	c.Next = &next
	return c, err
}

func (l *link) SaveCredential(c setup.Credential) error {
	return l.withLock(func(*state.Dir) error {
		if err := credential.Store(credentialFile(l.dir), c); err != nil {
			return err
		}
		l.apiKey = c.APIKey
		return nil
	})
}

func (l *link) SaveNextCredential(c *setup.Credential) error {
	if c == nil {
		return credential.Drop(nextCredentialFile(l.dir))
	}
	return l.withLock(func(*state.Dir) error { return credential.Store(nextCredentialFile(l.dir), *c) })
}

func (l *link) SaveIdentity(id credential.Identity) error {
	save := func(*state.Dir) error { return id.Store(identityFile(l.dir)) }
	if id.Certificate == nil {
		// The agent must be able to start while a local command holds the lock. A bare key pair belongs to
		// no node yet, so it does no harm after a re-enrollment.
		return save(nil)
	}
	if err := l.withLock(save); err != nil {
		return err
	}
	l.nodeID = id.NodeID()
	return nil
}

func (l *link) IsReplaced() bool {
	c, err := credential.Load(credentialFile(l.dir))
	return err == nil && c.APIKey != l.apiKey
}

func (l *link) DeleteIdentity() error {
	return l.withLock(func(d *state.Dir) error {
		if err := l.quorum.Leave(); err != nil {
			return err
		}
		l.clearEFIPartitions()
		return deleteIdentity(l.dir, d)
	})
}
