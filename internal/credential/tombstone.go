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

// KeyID is the public part of an agent key, mus_ID_SECRET. A node's certificate
// names it, too, so it stands for both faces of one identity.
func KeyID(key string) string {
	id, _, _ := strings.Cut(strings.TrimPrefix(key, "mus_"), "_")
	return id
}

// tombstone is what is signed. It is no DER, so it cannot pass for a certificate;
// it has no time, since a key is dead for ever and its id is never used again.
func tombstone(keyID string) []byte {
	sum := sha256.Sum256([]byte("muster tombstone 1\n" + keyID))
	return sum[:]
}

// SignTombstone is an authority's word that the machine with this key was expunged.
func SignTombstone(authority *ecdsa.PrivateKey, keyID string) (string, error) {
	signature, err := ecdsa.SignASN1(rand.Reader, authority, tombstone(keyID))
	return base64.StdEncoding.EncodeToString(signature), err
}

// VerifyTombstone tells whether an authority of ca, which is PEM, has signed that
// for this agent key.
func VerifyTombstone(ca []byte, key, signed string) bool {
	signature, err := base64.StdEncoding.DecodeString(signed)
	if err != nil {
		return false
	}
	for block, rest := pem.Decode(ca); block != nil; block, rest = pem.Decode(rest) {
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			continue
		}
		if public, is := c.PublicKey.(*ecdsa.PublicKey); is && ecdsa.VerifyASN1(public, tombstone(KeyID(key)), signature) {
			return true
		}
	}
	return false
}
