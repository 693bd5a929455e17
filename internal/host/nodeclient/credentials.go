package nodeclient

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"
)

// A Store keeps the agent's state and the node's credentials. What a method saves is durable when it returns.
type Store interface {
	agent.Store
	LoadCredentials() (Credentials, error)
	SaveCredential(setup.Credential) error
	// SaveNextCredential saves the new credential of a key rotation, or deletes it if the argument is nil.
	SaveNextCredential(*setup.Credential) error
	SaveIdentity(credential.Identity) error
	// IsReplaced reports whether the machine was re-enrolled since the client loaded or saved its credential.
	IsReplaced() bool
	// DeleteIdentity deletes all of the node's Credentials.
	DeleteIdentity() error
}

// Credentials is what a node authenticates with.
type Credentials struct {
	Current  setup.Credential
	Next     *setup.Credential   // the new credential of an unfinished key rotation, or nil
	Identity credential.Identity // the key pair and certificate; zero until the client has created them
}

// credentials holds the node's Credentials, and the clients that use them.
type credentials struct {
	credential     setup.Credential
	nextCredential *setup.Credential
	identity       credential.Identity
	renewalOverdue bool // renewing the certificate has failed, and that was logged

	// clockIsAhead is set if the certificate seemed due for renewal when it arrived, at the uptime receivedAt.
	clockIsAhead bool
	receivedAt   time.Duration

	keyClient   *client.Client // authenticates with the agent key
	certClient  *client.Client // authenticates with the certificate; nil while disconnected
	isCertified bool           // Certify has succeeded since certClient was created

	newCA        atomic.Pointer[[]byte] // a rotated CA that a client has learned of, until it is saved
	cannotSaveCA bool                   // saving newCA has failed, and that was logged
	confirmedCA  string                 // the api.CAConfirmation sent with the last certificate request
}

// loadCredentials reads the node's credentials, and creates its key pair if it has none.
func (c *Client) loadCredentials() error {
	saved, err := c.config.Store.LoadCredentials()
	if err != nil {
		return err
	}
	c.credential, c.nextCredential, c.identity = saved.Current, saved.Next, saved.Identity
	if c.keyClient, err = c.newClient(c.credential.APIKey, c.trust()); err != nil {
		return err
	}
	if c.identity.Key != nil {
		return nil
	}
	if c.identity, err = credential.NewIdentity(); err != nil {
		return err
	}
	return c.config.Store.SaveIdentity(c.identity)
}

// Node implements agent.Credentials. It returns the ID in the node's certificate.
func (c *Client) Node() string { return c.identity.NodeID() }

func (c *Client) isReplaced() bool { return c.config.Store.IsReplaced() }

// DeleteIdentity implements agent.Credentials.
func (c *Client) DeleteIdentity() error { return c.config.Store.DeleteIdentity() }

// Certify implements agent.Credentials. It renews the certificate halfway through its lifetime, or at once
// if forceRenew is true. If a routine renewal fails, it keeps using a certificate that is still valid. If
// forceRekey is true, it also replaces the certificate's key pair and the agent's API key.
func (c *Client) Certify(forceRenew, forceRekey bool) error {
	if err := c.certify(forceRenew, forceRekey); err != nil {
		return err
	}
	if err := c.connect(); err != nil {
		return err
	}
	c.isCertified = true
	return nil
}

func (c *Client) certify(forceRenew, forceRekey bool) error {
	now := c.certificateTime()
	if forceRenew && c.isReplaced() {
		return agent.ErrReplaced
	}
	saveErr := c.saveNewCA()
	if saveErr != nil && !c.cannotSaveCA {
		c.log(saveErr.Error()) // not fatal: the existing clients already trust the new CA
	}
	c.cannotSaveCA = saveErr != nil

	if c.nextCredential != nil { // finish an interrupted key rotation
		c.nextCredential.CA = c.credential.CA
		if err := c.activateNextKey(); err != nil {
			return err
		}
		forceRenew, forceRekey = false, false // if still needed, the control plane requests renewal or rotation again
	}
	// Only a certificate that the control plane accepts can fetch the next key. After a renewal, the
	// control plane asks for the rotation again.
	if forceRekey && !forceRenew && c.identity.Valid(now) {
		return c.rotateKey()
	}
	if c.identity.Fresh(now) && !forceRenew && !c.mustConfirmCA() {
		return nil
	}

	err := c.renewCertificate()
	rejected := api.IsCode(err, api.CodeUnauthenticated) || api.IsCode(err, api.CodeGone)
	certificateIsUsable := c.identity.Valid(now) && !forceRenew && !rejected
	if err != nil && certificateIsUsable {
		if !c.renewalOverdue {
			validUntil := c.identity.Certificate.NotAfter.In(now.Location()).Format(time.DateTime)
			c.log(fmt.Sprintf("cannot renew the certificate, which is valid until %s: %v", validUntil, err))
		}
		c.renewalOverdue = true
		return nil
	}
	c.renewalOverdue = false
	return err
}

// certificateTime returns the time by which to judge the certificate's age. If the machine's clock is far
// ahead, every certificate would seem old by it, so the age is then measured from the certificate's arrival.
func (c *Client) certificateTime() time.Time {
	now := c.config.Clock.Moment()
	if !c.clockIsAhead {
		return now.Wall
	}
	return c.identity.Certificate.NotBefore.Add(now.Up - c.receivedAt).In(now.Wall.Location())
}

// renewCertificate gets and installs a new certificate for the current key pair.
func (c *Client) renewCertificate() error {
	next := credential.Identity{Key: c.identity.Key}
	csr, err := next.Request()
	if err != nil {
		return err
	}
	request := api.CertificateRequest{CSR: csr, CA: api.CAConfirmation([]byte(c.credential.CA))}
	var issued api.Certificate
	err = c.withAnyCredential(func(remote *client.Client) (err error) {
		issued, err = remote.LinkCertificate(c.ctx, request) // accepts even an expired certificate
		return err
	})
	c.config.Standing.Note(err)
	if err != nil {
		return err
	}
	if err := c.installCertificate(next, issued); err != nil {
		return err
	}
	c.confirmedCA = request.CA
	return nil
}

// withAnyCredential makes a call with the node's certificate, whose connection later requests can reuse. It
// falls back to the agent key if there is no certificate, or the certificate is rejected.
func (c *Client) withAnyCredential(call func(*client.Client) error) error {
	if c.identity.Certificate != nil {
		if err := c.connect(); err != nil {
			return err
		}
		if err := call(c.certClient); !api.IsCode(err, api.CodeUnauthenticated) {
			return err
		}
	}
	defer c.keyClient.Close() // the key is rarely needed, so its connection would only burden the control plane
	return call(c.keyClient)
}

// installCertificate stores a newly signed certificate, and drops the connection that uses the old one.
func (c *Client) installCertificate(next credential.Identity, issued api.Certificate) error {
	next, err := next.WithPEM(issued.Certificate)
	if err != nil {
		return err
	}
	if err := c.config.Store.SaveIdentity(next); err != nil {
		return err
	}
	if c.Node() != next.NodeID() {
		c.log("linked as node " + next.NodeID())
	}
	c.disconnect()
	c.identity = next
	now := c.config.Clock.Moment()
	c.clockIsAhead, c.receivedAt = !next.Fresh(now.Wall), now.Up
	return nil
}

// rotateKey gets a new API key for the agent from the control plane, and switches to it. It stores the new
// key before using it, because its first use revokes the current key.
func (c *Client) rotateKey() error {
	if err := c.connect(); err != nil {
		return err
	}
	key, err := c.certClient.LinkKey(c.ctx)
	if api.IsCode(err, api.CodeConflict) {
		return nil // the rekey is no longer requested
	}
	if err != nil {
		return err
	}
	next := c.credential
	next.APIKey = key.APIKey
	if err := c.config.Store.SaveNextCredential(&next); err != nil {
		c.log("cannot store the next key, so the current one stays in use: " + err.Error())
		return nil // the control plane will ask for the rotation again
	}
	c.nextCredential = &next
	return c.activateNextKey()
}

// activateNextKey requests a certificate for a new key pair, authenticating with the new API key in
// c.nextCredential, and then makes that API key the current one. It is safe to repeat after an
// interruption. If the control plane rejects the new API key, that key was never activated, so it is
// discarded and the current one remains valid.
func (c *Client) activateNextKey() error {
	keyClient, err := c.newClient(c.nextCredential.APIKey, c.trust())
	if err != nil {
		return err
	}
	defer keyClient.Close() // closes only the connection, so the client remains usable
	id, err := credential.NewIdentity()
	if err != nil {
		return err
	}
	csr, err := id.Request()
	if err != nil {
		return err
	}
	issued, err := keyClient.LinkCertificate(c.ctx, api.CertificateRequest{CSR: csr})
	if api.IsCode(err, api.CodeUnauthenticated) {
		c.nextCredential = nil
		return c.config.Store.SaveNextCredential(nil)
	}
	if err != nil {
		return err
	}
	if err := c.installCertificate(id, issued); err != nil {
		return err
	}
	if err := c.config.Store.SaveCredential(*c.nextCredential); err != nil {
		return err
	}
	c.keyClient = keyClient
	c.credential, c.nextCredential = *c.nextCredential, nil
	c.confirmedCA = ""
	c.config.Machine.Request(NeedInventory) // the next inventory generates and reports a new WireGuard key
	c.log("rotated the key pair, certificate and agent key; the old ones are revoked")
	return c.config.Store.SaveNextCredential(nil)
}

// checkCredentialTimeout limits how long the agent, at its startup, delays the workloads to ask the
// control plane whether the machine was expunged.
const checkCredentialTimeout = 3 * time.Second

// CheckCredential implements agent.Credentials. It sends an empty heartbeat.
func (c *Client) CheckCredential() error {
	ctx, cancel := c.config.Clock.WithTimeout(c.ctx, checkCredentialTimeout)
	defer cancel()
	return c.withAnyCredential(func(remote *client.Client) error {
		_, err := remote.Heartbeat(ctx, api.Heartbeat{})
		return err
	})
}

// Expunged implements agent.Credentials. A notice of an expunge is issued for one API key of the agent.
// Expunged accepts one for the current key, or for the new key that an interrupted key rotation may already
// have activated.
func (c *Client) Expunged(tombstone string) bool {
	if c.isReplaced() {
		return false // the tombstone concerns the node that this machine was before it re-enrolled
	}
	isFor := func(key string) bool { return credential.VerifyTombstone([]byte(c.credential.CA), key, tombstone) }
	expunged := isFor(c.credential.APIKey) || (c.nextCredential != nil && isFor(c.nextCredential.APIKey))
	if expunged {
		c.config.Contact.accepted.Store(false)
		c.config.Standing.HasLeft.Store(true)
	}
	return expunged
}

// ConfirmStopped implements agent.Credentials. If the current agent key is unknown to the control plane, it
// tries the next key, which an interrupted rotation may have activated.
func (c *Client) ConfirmStopped() (api.StopReceipt, error) {
	r, err := c.keyClient.ConfirmStopped(c.ctx, api.StopConfirmation{APIKey: c.credential.APIKey})
	if c.nextCredential != nil && api.IsCode(err, api.CodeUnauthenticated) {
		return c.keyClient.ConfirmStopped(c.ctx, api.StopConfirmation{APIKey: c.nextCredential.APIKey})
	}
	return r, err
}

// trust returns the TLS settings for a client of the control plane. If the client learns that the CA was
// rotated, it leaves the new CA in c.newCA for saveNewCA.
func (c *Client) trust() client.Trust {
	return client.Trust{
		CA:       []byte(c.credential.CA),
		VerifyAt: c.identity.VerificationTime(c.config.Clock.Moment().Wall),
		OnChange: func(ca []byte) { c.newCA.Store(&ca) },
	}
}

// saveNewCA saves a rotated CA with the credential, if a client has learned of one, and recreates the client
// that authenticates with the agent key.
func (c *Client) saveNewCA() error {
	ca := c.newCA.Load()
	if ca == nil {
		return nil
	}
	if string(*ca) != c.credential.CA {
		next := c.credential
		next.CA = string(*ca)
		if err := c.config.Store.SaveCredential(next); err != nil {
			return fmt.Errorf("cannot save the control plane's new CA: %w", err)
		}
		c.credential = next
		keyClient, err := c.newClient(next.APIKey, c.trust())
		if err != nil {
			return err
		}
		c.keyClient.Close()
		c.keyClient = keyClient
		c.log("the control plane's CA has changed; saved it")
	}
	c.newCA.CompareAndSwap(ca, nil) // unless a client has learned of another CA meanwhile
	return nil
}

// mustConfirmCA reports whether the CA is being rotated and this process has not requested a certificate
// since it saved the new CA. That request tells the control plane that the node trusts the new CA.
func (c *Client) mustConfirmCA() bool {
	confirmation := api.CAConfirmation([]byte(c.credential.CA))
	return confirmation != "" && confirmation != c.confirmedCA
}

func (c *Client) newClient(token string, t client.Trust) (*client.Client, error) {
	remote, err := client.NewWithAddresses(c.config.Addresses, token, t)
	if err != nil {
		return nil, err
	}
	remote.Pause = func(ctx context.Context, d time.Duration) { _ = c.config.Clock.Sleep(ctx, d) } // the client checks ctx itself
	return remote, nil
}

// connect creates the client that authenticates with the certificate, if needed.
func (c *Client) connect() (err error) {
	if c.certClient == nil {
		t := c.trust()
		t.Pair = c.identity.TLS()
		c.certClient, err = c.newClient("", t)
	}
	return err
}

// reconnect makes the next request open a new connection. It leaves a usable client, because the main loop
// also applies between two requests, and then goes on without calling Certify.
func (c *Client) reconnect() error {
	if c.certClient == nil {
		return nil
	}
	c.disconnect()
	return c.connect()
}

func (c *Client) disconnect() {
	if c.certClient != nil {
		c.certClient.Close()
	}
	c.certClient, c.isCertified = nil, false
}
