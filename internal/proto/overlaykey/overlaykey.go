// Package overlaykey derives a node's WireGuard key pair, and a proof that the node holds it.
//
// Nodes know each other's public keys, so without a proof one node could report another's key as its own.
// WireGuard's X25519 keys cannot make signatures. The WireGuard pair is therefore converted from an
// Ed25519 pair (RFC 7748, section 4.1). The proof is the Ed25519 public key and its signature of the
// node's ID.
package overlaykey

import (
	"crypto/ecdh"
	"crypto/ed25519"
	"crypto/sha512"
	"encoding/base64"
	"errors"
	"math/big"
	"slices"
)

const (
	keySize      = 32
	proofContext = "muster overlay key v1\x00"
)

// A Seed is the secret from which a key pair is derived.
type Seed [ed25519.SeedSize]byte

// A Key is a WireGuard key pair with the proof that a node holds it, all in base64. Private and Public
// are in the form that wg(8) reads.
type Key struct{ Private, Public, Proof string }

var encoding = base64.StdEncoding

// Derive returns the key pair for a seed, with a proof that is valid only for the given node.
func Derive(seed Seed, nodeID string) Key {
	signer := ed25519.NewKeyFromSeed(seed[:])
	edwards := signer.Public().(ed25519.PublicKey)
	// The private key is the clamped first half of the seed's hash (RFC 8032, section 5.1.5).
	scalar := sha512.Sum512(seed[:])
	scalar[0] &= 248
	scalar[31] = scalar[31]&127 | 64
	return Key{
		Private: encoding.EncodeToString(scalar[:keySize]),
		Public:  encoding.EncodeToString(montgomery(edwards)),
		Proof:   encoding.EncodeToString(slices.Concat(edwards, ed25519.Sign(signer, []byte(proofContext+nodeID)))),
	}
}

// Verify returns an error unless the proof shows that the node holds the private key for the given public key.
func Verify(public, proof, nodeID string) error {
	errMalformed := errors.New("the proof of possession is missing or malformed")
	b, err := encoding.DecodeString(proof)
	if err != nil {
		return errMalformed
	}
	if len(b) != keySize+ed25519.SignatureSize {
		return errMalformed
	}
	edwards, signature := b[:keySize], b[keySize:]
	point := montgomery(edwards)
	isForKey := encoding.EncodeToString(point) == public
	if !isForKey || !ed25519.Verify(edwards, []byte(proofContext+nodeID), signature) || hasLowOrder(point) {
		return errors.New("the proof of possession is not for this key and this node")
	}
	return nil
}

// IsPublicKey reports whether s is a public key in its only valid encoding.
func IsPublicKey(s string) bool {
	b, err := encoding.DecodeString(s)
	return err == nil && len(b) == keySize && encoding.EncodeToString(b) == s
}

// montgomery converts an Ed25519 public key to the matching X25519 public key, by u = (1+y)/(1-y). The
// key is public, so the conversion need not run in constant time.
func montgomery(edwards []byte) []byte {
	b := slices.Clone(edwards)
	b[keySize-1] &= 127 // clear the sign of x, which leaves y
	slices.Reverse(b)   // the encoding is little-endian, and big.Int is big-endian
	one, y := big.NewInt(1), new(big.Int).SetBytes(b)
	p := new(big.Int).Sub(new(big.Int).Lsh(one, 255), big.NewInt(19)) // the field's prime, 2^255 - 19
	u := new(big.Int).Sub(one, y)
	if u.ModInverse(u.Mod(u, p), p) == nil {
		return make([]byte, keySize) // y is 1, the identity point, for which 1-y has no inverse
	}
	u.Mod(u.Mul(u, y.Add(y, one)), p).FillBytes(b)
	slices.Reverse(b)
	return b
}

// hasLowOrder reports whether a point has a low order, so that anyone can forge a signature for it.
// X25519 refuses exactly those points.
func hasLowOrder(point []byte) bool {
	private, _ := ecdh.X25519().NewPrivateKey(make([]byte, keySize)) // these two calls fail only for a wrong size
	public, _ := ecdh.X25519().NewPublicKey(point)
	_, err := private.ECDH(public)
	return err != nil
}
