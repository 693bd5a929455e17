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

func (n *linuxNode) LoadCredentials() (c nodeclient.Credentials, err error) {
	if c.Current, err = credential.Load(credentialFile(n.dir)); err != nil {
		return c, err
	}
	if c.Current.APIKey != n.apiKey {
		return c, agent.ErrReplaced
	}
	c.Identity, err = credential.LoadIdentity(identityFile(n.dir))
	if errors.Is(err, credential.ErrDamaged) {
		// The agent key is enough to have a new key pair certified.
		n.e.logf("%v; replacing the key pair and the certificate", err)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return c, err
	}
	n.nodeID = c.Identity.NodeID()
	next, err := credential.Load(nextCredentialFile(n.dir))
	if errors.Is(err, fs.ErrNotExist) {
		return c, nil
	}
	c.Next = &next
	return c, withRecoveryAdvice(err)
}

func (n *linuxNode) SaveCredential(c setup.Credential) error {
	return n.withLock(func(*state.Dir) error {
		if err := credential.Store(credentialFile(n.dir), c); err != nil {
			return err
		}
		n.apiKey = c.APIKey
		return nil
	})
}

func (n *linuxNode) SaveNextCredential(c *setup.Credential) error {
	if c == nil {
		return credential.Drop(nextCredentialFile(n.dir))
	}
	return n.withLock(func(*state.Dir) error { return credential.Store(nextCredentialFile(n.dir), *c) })
}

func (n *linuxNode) SaveIdentity(id credential.Identity) error {
	save := func(*state.Dir) error { return id.Store(identityFile(n.dir)) }
	if id.Certificate == nil {
		// The agent must be able to start while a local command holds the lock. A bare key pair belongs to
		// no node yet, so it does no harm after a re-enrollment.
		return save(nil)
	}
	if err := n.withLock(save); err != nil {
		return err
	}
	n.nodeID = id.NodeID()
	return nil
}

func (n *linuxNode) IsReplaced() bool {
	c, err := credential.Load(credentialFile(n.dir))
	return err == nil && c.APIKey != n.apiKey
}

func (n *linuxNode) DeleteIdentity() error {
	return n.withLock(func(d *state.Dir) error {
		if err := n.quorum.Leave(); err != nil {
			return err
		}
		n.clearEFIPartitions()
		return deleteIdentity(n.dir, d)
	})
}
