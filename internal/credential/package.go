package credential

import (
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"

	"muster.internal/api"
)

// packageDigest returns the digest that the CA signs for a package. Its prefix keeps the
// signature from being valid for anything else that the CA signs, such as a certificate or the notice
// that a machine was expunged.
func packageDigest(ref api.PackageRef, f api.PackageFile) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "muster package 1\n%q %q %q %q %d", ref.Version, ref.Arch, ref.Format, f.Digest, f.Size))
	return sum[:]
}

// SignPackage returns the CA's signed statement that the agent package named by ref has the digest
// and size in f.
func SignPackage(authority *ecdsa.PrivateKey, ref api.PackageRef, f api.PackageFile) (api.SignedPackage, error) {
	signature, err := ecdsa.SignASN1(rand.Reader, authority, packageDigest(ref, f))
	return api.SignedPackage{PackageRef: ref, PackageFile: f, Signature: base64.StdEncoding.EncodeToString(signature)}, err
}

// VerifyPackage reports whether p's signature states that the package that the caller asked for
// (want) has p's digest and size. The signer must be one of the PEM certificates in ca.
func VerifyPackage(ca []byte, want api.PackageRef, p api.SignedPackage) bool {
	return isSignedBy(ca, packageDigest(want, p.PackageFile), p.Signature)
}
