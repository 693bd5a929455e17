package checkpoint

import (
	"bytes"
	"errors"
	"math"
	"strings"
	"testing"
	"time"
)

func newSigner(t *testing.T, b byte) *Signer {
	t.Helper()
	s, err := NewSigner(bytes.Repeat([]byte{b}, SeedSize))
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestOnlyTheSignedCheckpointVerifies(t *testing.T) {
	want := Checkpoint{Seq: math.MaxInt64, Hash: strings.Repeat("ab", 32), Incarnation: math.MaxInt64, At: time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)}
	signed, err := newSigner(t, 1).Sign(want)
	if err != nil {
		t.Fatal(err)
	}
	v, err := NewVerifier(newSigner(t, 1).PublicKey()) // the same seed gives the same key
	if err != nil {
		t.Fatal(err)
	}
	if got, err := v.Verify(signed); err != nil || got != want {
		t.Fatalf("got %+v, %v", got, err)
	}
	if _, err := newSigner(t, 2).Verify(signed); !errors.Is(err, ErrSignature) {
		t.Errorf("with another key: %v", err)
	}
	for i := range len(want.String()) {
		altered := []byte(signed)
		altered[i] ^= 1
		if _, err := v.Verify(string(altered)); err == nil {
			t.Errorf("a change to byte %d is accepted", i)
		}
	}
	for i := range len(signed) {
		if _, err := v.Verify(signed[:i]); err == nil {
			t.Errorf("the first %d bytes are accepted", i)
		}
	}
}

func TestEmptyLog(t *testing.T) {
	s := newSigner(t, 1)
	signed, err := s.Sign(Checkpoint{})
	if err != nil {
		t.Fatal(err)
	}
	if got, err := s.Verify(signed); err != nil || got.Seq != 0 {
		t.Errorf("got %+v, %v", got, err)
	}
}
