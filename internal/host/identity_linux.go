package host

import (
	"errors"
	"io/fs"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/setup"
)

// credentials holds what a node authenticates with, and the clients that use it.
type credentials struct {
	credential     setup.Credential
	nextCredential *setup.Credential   // new credential from a key rotation, not yet activated
	identity       credential.Identity // the node's key pair and certificate
	renewalOverdue bool                // renewing the certificate has failed, and that was logged

	addresses  *client.Addresses // the control plane's addresses; both clients use them, and so fail over together
	keyClient  *client.Client    // authenticates with the agent key
	certClient *client.Client    // authenticates with the certificate; nil until there is one

	newCA        atomic.Pointer[[]byte] // a rotated CA that a client has learned of, until it is saved
	cannotSaveCA bool                   // saving newCA has failed, and that was logged
	confirmedCA  string                 // the api.CAConfirmation sent with the last certificate request
}

// Node returns the ID in the node's certificate.
func (c *credentials) Node() string { return c.identity.NodeID() }

// loadOrCreateIdentity loads this machine's key pair, creating it if needed.
func loadOrCreateIdentity(dir string) (credential.Identity, error) {
	id, err := credential.LoadIdentity(identityFile(dir))
	if !errors.Is(err, fs.ErrNotExist) {
		return id, err
	}
	if id, err = credential.NewIdentity(); err != nil {
		return id, err
	}
	return id, id.Store(identityFile(dir))
}

// Certify makes sure that the node has a valid certificate, and a client that uses it. It renews the
// certificate halfway through its lifetime, or at once if forceRenew is true. If a routine renewal
// fails, it keeps using a certificate that is still valid. If forceRekey is true, it also replaces the
// certificate's key pair and the agent's API key.
func (l *link) Certify(forceRenew, forceRekey bool) error {
	now := time.Now()
	if forceRenew && l.credentialReplaced() {
		return agent.ErrReplaced
	}
	saveErr := l.saveNewCA()
	if saveErr != nil && !l.cannotSaveCA {
		l.Log(saveErr.Error()) // not fatal: the existing clients already trust the new CA
	}
	l.cannotSaveCA = saveErr != nil

	if l.nextCredential != nil { // finish an interrupted key rotation
		l.nextCredential.CA = l.credential.CA
		if err := l.activateNextKey(); err != nil {
			return err
		}
		forceRenew, forceRekey = false, false // if still needed, the control plane requests renewal or rotation again
	}
	if forceRekey && l.identity.Valid(now) {
		return l.rotateKey()
	}
	if l.identity.Fresh(now) && !forceRenew && !l.mustConfirmCA() {
		return l.connect()
	}

	err := l.renewCertificate()
	rejected := api.IsCode(err, api.CodeUnauthenticated) || api.IsCode(err, api.CodeGone)
	certificateIsUsable := l.identity.Valid(now) && !forceRenew && !rejected
	if err != nil && certificateIsUsable {
		if !l.renewalOverdue {
			validUntil := l.identity.Certificate.NotAfter.Local().Format(time.DateTime)
			l.e.logf("cannot renew the certificate, which is valid until %s: %v", validUntil, err)
		}
		l.renewalOverdue = true
		return l.connect()
	}
	l.renewalOverdue = false
	return err
}

// credentialReplaced reports whether the machine was re-enrolled while the agent was
// running.
func (l *link) credentialReplaced() bool {
	c, err := credential.Load(credentialFile(l.dir))
	return err == nil && c.APIKey != l.credential.APIKey
}

// Expunged reports whether tombstone, a signed notice that a machine was expunged, is
// valid for this machine. A notice is issued for one API key of the agent. Expunged accepts one for the
// current key, or for the new key that an interrupted key rotation may already have activated.
func (l *link) Expunged(tombstone string) bool {
	if l.credentialReplaced() {
		return false // the tombstone concerns the node that this machine was before it re-enrolled
	}
	isFor := func(key string) bool { return credential.VerifyTombstone([]byte(l.credential.CA), key, tombstone) }
	expunged := isFor(l.credential.APIKey) || (l.nextCredential != nil && isFor(l.nextCredential.APIKey))
	if expunged {
		l.e.standing.HasLeft.Store(true)
	}
	return expunged
}

// renewCertificate gets and installs a new certificate for the current key pair.
func (l *link) renewCertificate() error {
	next := credential.Identity{Key: l.identity.Key}
	request, err := newCertificateRequest(next)
	if err != nil {
		return err
	}
	request.CA = api.CAConfirmation([]byte(l.credential.CA))
	issued, err := l.requestCertificate(request)
	l.e.standing.Note(err) // record whether the control plane still accepts this node
	if err != nil {
		return err
	}
	if err := l.installCertificate(next, issued); err != nil {
		return err
	}
	l.confirmedCA = request.CA
	return nil
}

// requestCertificate sends a certificate request. It authenticates with the existing certificate, even an
// expired one, and falls back to the agent key if there is no certificate or it is rejected.
func (l *link) requestCertificate(request api.CertificateRequest) (api.Certificate, error) {
	if l.identity.Certificate != nil {
		if err := l.connect(); err != nil {
			return api.Certificate{}, err
		}
		issued, err := l.certClient.LinkCertificate(l.ctx, request)
		if !api.IsCode(err, api.CodeUnauthenticated) {
			return issued, err
		}
	}
	return l.keyClient.LinkCertificate(l.ctx, request)
}

func newCertificateRequest(id credential.Identity) (q api.CertificateRequest, err error) {
	q.CSR, err = id.Request()
	return q, err
}

// installCertificate stores a newly signed certificate and reconnects with it.
func (l *link) installCertificate(next credential.Identity, c api.Certificate) error {
	next, err := next.WithPEM(c.Certificate)
	if err != nil {
		return err
	}
	if err := l.withLock(func(*state.Dir) error { return next.Store(identityFile(l.dir)) }); err != nil {
		return err
	}
	if l.identity.NodeID() != next.NodeID() {
		l.e.logf("linked as node %s", next.NodeID())
	}
	l.disconnect()
	l.identity = next
	return l.connect()
}

// nextCredentialFile returns the path that holds the new credential during a key rotation (muster
// machine credential rekey).
func nextCredentialFile(dir string) string { return credentialFile(dir) + ".next" }

// rotateKey gets a new API key for the agent from the control plane, and switches to it. It stores the new
// key before using it, because its first use revokes the current key.
func (l *link) rotateKey() error {
	if err := l.connect(); err != nil {
		return err
	}
	k, err := l.certClient.LinkKey(l.ctx)
	if api.IsCode(err, api.CodeConflict) {
		return nil // the rekey is no longer requested
	}
	if err != nil {
		return err
	}
	next := l.credential
	next.APIKey = k.APIKey
	if err := l.withLock(func(*state.Dir) error { return credential.Store(nextCredentialFile(l.dir), next) }); err != nil {
		l.Log("cannot store the next key, so the current one stays in use: " + err.Error())
		return nil // the control plane will ask for the rotation again
	}
	l.nextCredential = &next
	return l.activateNextKey()
}

// activateNextKey requests a certificate for a new key pair, authenticating with the new API key in
// l.nextCredential, and then makes that API key the current one. It is safe to repeat after an
// interruption. If the control plane rejects the new API key, that key was never activated, so it is
// discarded and the current one remains valid.
func (l *link) activateNextKey() error {
	keyClient, err := l.newClient(l.nextCredential.APIKey, l.trust())
	if err != nil {
		return err
	}
	id, err := credential.NewIdentity()
	if err != nil {
		return err
	}
	request, err := newCertificateRequest(id)
	if err != nil {
		return err
	}
	issued, err := keyClient.LinkCertificate(l.ctx, request)
	if api.IsCode(err, api.CodeUnauthenticated) {
		keyClient.Close()
		l.nextCredential = nil
		return credential.Drop(nextCredentialFile(l.dir))
	}
	if err != nil {
		keyClient.Close()
		return err
	}
	if err := l.installCertificate(id, issued); err != nil {
		return err
	}
	if err := l.withLock(func(*state.Dir) error { return credential.Store(credentialFile(l.dir), *l.nextCredential) }); err != nil {
		return err
	}
	l.keyClient.Close()
	l.keyClient = keyClient
	l.credential, l.nextCredential = *l.nextCredential, nil
	l.confirmedCA = ""
	l.reporting.makeInventoryDue() // the next inventory generates and reports a new WireGuard key
	l.e.logf("rotated the key pair, certificate and agent key; the old ones are revoked")
	return credential.Drop(nextCredentialFile(l.dir))
}

var errNoCertificate = errors.New("there is no certificate yet")

// newClient returns a client of the control plane. All of l's clients share l.addresses, so they fail over
// to another address together.
func (l *link) newClient(token string, t client.Trust) (_ *client.Client, err error) {
	if l.addresses == nil {
		if l.addresses, err = l.e.learnAddresses(l.dir, l.credential); err != nil {
			return nil, err
		}
	}
	return client.NewWithAddresses(l.addresses, token, t)
}

// connect creates the client that authenticates with the certificate, if needed.
func (l *link) connect() (err error) {
	if l.certClient == nil {
		l.certClient, err = l.newClient("", l.certificateTrust())
	}
	return err
}

func (c *credentials) disconnect() {
	if c.certClient != nil {
		c.certClient.Close()
		c.certClient = nil
	}
}
