package quorumpeer

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"

	"muster.internal/internal/domain/quorum"
)

// protocol is the ALPN name (RFC 7301) of the protocol that the members of a trust quorum speak over TLS.
const protocol = "muster-quorum/1"

// An identity is the key pair of a trust quorum's member. Its self-signed certificate only carries the
// public key and the node's ID. Nobody checks the certificate's issuer or dates, so members still recognize
// each other however long they have been powered off.
type identity struct {
	id          quorum.MemberID
	public      ed25519.PublicKey
	certificate tls.Certificate
}

func newIdentity(node string, seed []byte) (*identity, error) {
	if node == "" || len(seed) != ed25519.SeedSize {
		return nil, errors.New("a member needs a node ID and a key")
	}
	key := ed25519.NewKeyFromSeed(seed)
	public := key.Public().(ed25519.PublicKey)
	template := &x509.Certificate{Subject: pkix.Name{CommonName: node}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, key)
	if err != nil {
		return nil, err
	}
	return &identity{quorum.NewMemberID(node, public), public, tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}}, nil
}

// tlsConfig returns a configuration for mutual TLS that accepts only the peer with the given ID. If the ID is
// empty, it accepts any peer with an Ed25519 key, and the caller must check whether that peer is a member.
func (i *identity) tlsConfig(want quorum.MemberID) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{protocol}, SessionTicketsDisabled: true,
		Certificates: []tls.Certificate{i.certificate}, ClientAuth: tls.RequireAnyClientCert,
		InsecureSkipVerify: true, // VerifyConnection replaces the check of the chain
		VerifyConnection: func(s tls.ConnectionState) error {
			if id := peerID(s); id == "" || (want != "" && id != want) {
				return errors.New("something other than this member answers there")
			}
			return nil
		},
	}
}

// peerID returns the member ID in the peer's certificate, or "" if the peer has no Ed25519 key.
func peerID(s tls.ConnectionState) quorum.MemberID {
	if len(s.PeerCertificates) != 1 {
		return ""
	}
	key, ok := s.PeerCertificates[0].PublicKey.(ed25519.PublicKey)
	if !ok {
		return ""
	}
	return quorum.NewMemberID(s.PeerCertificates[0].Subject.CommonName, key)
}
