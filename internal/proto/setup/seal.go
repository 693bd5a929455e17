package setup

import (
	"crypto/ecdh"
	"crypto/hpke"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"

	"muster.internal/api/strictjson"
)

// sealInfo is HPKE's info string (RFC 9180, 5.1). It keeps a message that was encrypted with the same
// keys for another purpose from being accepted as a setup bundle.
const sealInfo = "muster setup bundle 1"

func cipherSuite() (hpke.KEM, hpke.KDF, hpke.AEAD) {
	return hpke.DHKEM(ecdh.X25519()), hpke.HKDFSHA256(), hpke.AES256GCM()
}

// GenerateKey creates the key pair with which a new machine receives its credentials. The machine
// generates a pair at each boot, and announces the public key to its booter. Both keys are 32 bytes.
func GenerateKey() (private, public []byte, err error) {
	kem, _, _ := cipherSuite()
	k, err := kem.GenerateKey()
	if err != nil {
		return nil, nil, fmt.Errorf("generating the key for this boot: %w", err)
	}
	private, err = k.Bytes()
	return private, k.PublicKey().Bytes(), err
}

// EncodePublicKey encodes a public key for an announcement.
func EncodePublicKey(public []byte) string { return base64.StdEncoding.EncodeToString(public) }

// ParsePublicKey decodes a public key from an announcement. It rejects keys that
// GenerateKey could not have produced.
func ParsePublicKey(s string) ([]byte, error) {
	errEncoding := errors.New("the announced public key is not 32 bytes in base64")
	b, err := base64.StdEncoding.Strict().DecodeString(s)
	if err != nil {
		return nil, errEncoding
	}
	if len(b) != 32 || len(s) != base64.StdEncoding.EncodedLen(32) { // the decoder would skip line breaks
		return nil, errEncoding
	}
	if _, err := Seal(b, Bundle{}); err != nil { // only a trial encryption detects an unusable (low-order) point
		return nil, errors.New("the announced public key is not a usable X25519 key")
	}
	return b, nil
}

// Seal encrypts a credential bundle to a machine's public key, so that only the holder of the private
// key can read it (RFC 9180 base mode: X25519, HKDF-SHA256, AES-256-GCM).
func Seal(public []byte, b Bundle) ([]byte, error) {
	kem, kdf, aead := cipherSuite()
	pk, err := kem.NewPublicKey(public)
	if err != nil {
		return nil, fmt.Errorf("invalid machine public key: %w", err)
	}
	text, err := json.Marshal(b)
	if err != nil {
		return nil, fmt.Errorf("encoding the setup bundle: %w", err)
	}
	sealed, err := hpke.Seal(pk, kdf, aead, []byte(sealInfo), text)
	if err != nil {
		return nil, fmt.Errorf("sealing the setup bundle: %w", err)
	}
	return sealed, nil
}

// Open decrypts a credential bundle. Success proves that the bundle was encrypted for
// this boot of this machine, but does not authenticate the sender.
func Open(private, sealed []byte) (Bundle, error) {
	kem, kdf, aead := cipherSuite()
	var b Bundle
	k, err := kem.NewPrivateKey(private)
	if err != nil {
		return b, errors.New("the private key of this boot is invalid; restart the machine and approve again")
	}
	text, err := hpke.Open(k, kdf, aead, []byte(sealInfo), sealed)
	if err != nil {
		return b, errors.New("the setup bundle was not sealed for this boot of this machine; approve its setup again")
	}
	if strictjson.Unmarshal(text, &b) != nil {
		return Bundle{}, errors.New("the setup bundle has an unsupported format; use an image that matches the control plane's version")
	}
	return b, nil
}
