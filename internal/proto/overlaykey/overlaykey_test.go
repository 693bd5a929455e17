package overlaykey

import (
	"crypto/ecdh"
	"testing"
)

func TestDeriveReturnsAnX25519Pair(t *testing.T) {
	for i := range byte(16) {
		k := Derive(Seed{i}, "n1")
		b, _ := encoding.DecodeString(k.Private)
		private, err := ecdh.X25519().NewPrivateKey(b)
		if err != nil {
			t.Fatal(err)
		}
		if want := encoding.EncodeToString(private.PublicKey().Bytes()); k.Public != want || !IsPublicKey(k.Public) {
			t.Errorf("the public key is %s, want %s", k.Public, want)
		}
		if err := Verify(k.Public, k.Proof, "n1"); err != nil {
			t.Error(err)
		}
	}
}

func TestVerifyRejectsAKeyThatTheNodeDoesNotHold(t *testing.T) {
	victim, own := Derive(Seed{1}, "n1"), Derive(Seed{2}, "n2")
	identity := make([]byte, 96) // with R = A = the identity and S = 0, the signature suits every message
	identity[0], identity[32] = 1, 1
	for name, k := range map[string]Key{
		"replayed proof": victim,
		"own proof":      {Public: victim.Public, Proof: own.Proof},
		"no proof":       {Public: victim.Public},
		"extra line":     {Public: own.Public + "\n", Proof: own.Proof},
		"low order":      {Public: encoding.EncodeToString(make([]byte, keySize)), Proof: encoding.EncodeToString(identity)},
	} {
		if Verify(k.Public, k.Proof, "n2") == nil {
			t.Errorf("%s: accepted", name)
		}
	}
	if IsPublicKey(own.Public + "\n") {
		t.Error("a key with a line break is valid")
	}
}
