package credential

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"strings"
)

// KeyID returns the public ID of an agent key of the form mus_ID_SECRET. A node's
// certificate includes that ID too, so the ID identifies both the key and the certificate.
func KeyID(key string) string {
	id, _, _ := strings.Cut(strings.TrimPrefix(key, "mus_"), "_")
	return id
}

// tombstoneDigest returns the digest that the CA signs in a tombstone, the notice that
// a machine was expunged. The message is not DER, so it cannot pass for a certificate.
// It has no timestamp, because revocation is permanent and key IDs are never reused.
func tombstoneDigest(keyID string) []byte {
	sum := sha256.Sum256([]byte("muster tombstone 1\n" + keyID))
	return sum[:]
}

// SignTombstone returns the CA's signed statement that the machine with this key was
// expunged.
func SignTombstone(authority *ecdsa.PrivateKey, keyID string) (string, error) {
	signature, err := ecdsa.SignASN1(rand.Reader, authority, tombstoneDigest(keyID))
	return base64.StdEncoding.EncodeToString(signature), err
}

// VerifyTombstone reports whether signatureText is a result of SignTombstone for the given agent key,
// made with the key of one of the PEM certificates in ca. If so, the machine was expunged.
func VerifyTombstone(ca []byte, key, signatureText string) bool {
	return isSignedBy(ca, tombstoneDigest(KeyID(key)), signatureText)
}

// isSignedBy reports whether signatureText is a base64 ECDSA signature of the digest, made with the key
// of one of the PEM certificates in ca.
func isSignedBy(ca, digest []byte, signatureText string) bool {
	signature, err := base64.StdEncoding.DecodeString(signatureText)
	if err != nil {
		return false
	}
	for block, rest := pem.Decode(ca); block != nil; block, rest = pem.Decode(rest) {
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			continue
		}
		if public, ok := c.PublicKey.(*ecdsa.PublicKey); ok && ecdsa.VerifyASN1(public, digest, signature) {
			return true
		}
	}
	return false
}
