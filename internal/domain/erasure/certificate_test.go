package erasure

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"reflect"
	"slices"
	"testing"
	"time"

	"muster.internal/api"
)

// newExpiredCA returns a CA, its key and its PEM certificate.
func newExpiredCA(t *testing.T) (*x509.Certificate, *ecdsa.PrivateKey, []byte) {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	template := &x509.Certificate{NotBefore: time.Unix(1e9, 0), NotAfter: time.Unix(1e9+1, 0), IsCA: true, BasicConstraintsValid: true}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	ca, _ := x509.ParseCertificate(der)
	return ca, key, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

func example() Certificate {
	at := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	return Certificate{
		Machine: Machine{ID: "m1"}, ApprovedBy: "Zoë <zoe@example.com>", ApprovedAt: at, IssuedAt: at,
		Result: api.ErasureResult{
			ID: "e1", Disk: api.Disk{Serial: "S1", Size: 4096}, Method: api.ErasureOverwrite, Category: api.ErasureClear, Bytes: 4096,
			Verification: api.ErasureVerification{Passed: true, Markers: 1, BytesRead: 4096}, StartedAt: at, FinishedAt: at,
		},
	}
}

func TestVerify(t *testing.T) {
	ca, key, old := newExpiredCA(t)
	_, _, next := newExpiredCA(t)
	signed, err := Sign(example(), ca, key)
	if err != nil {
		t.Fatal(err)
	}
	var compact bytes.Buffer
	json.Compact(&compact, signed)
	for _, text := range [][]byte{signed, compact.Bytes(), bytes.ReplaceAll(signed, []byte(`\u003c`), []byte("<")), bytes.ReplaceAll(signed, []byte("\n"), []byte("\r\n"))} {
		if got, err := Verify(text, slices.Concat(next, old)); err != nil || !reflect.DeepEqual(got, example()) {
			t.Errorf("got %+v, %v", got, err)
		}
	}
	if _, err := Verify(signed, signed); !errors.Is(err, errNoCA) {
		t.Errorf("no CA: %v", err)
	}
	if _, err := Verify(signed, next); !errors.Is(err, ErrUnknownCA) {
		t.Errorf("another CA: %v", err)
	}
	for from, to := range map[string]string{
		`"S1"`:           `"S2"`,
		`"clear"`:        `"purge"`,
		`"format"`:       `"category": "purge", "format"`,
		`"certificate":`: `"certificate": {"approved_by": "mallory"}, "certificate":`,
	} {
		if _, err := Verify(bytes.Replace(signed, []byte(from), []byte(to), 1), old); !errors.Is(err, ErrSignature) {
			t.Errorf("with %s: %v", to, err)
		}
	}
}

func TestOnlyVerifiedErasuresAreSigned(t *testing.T) {
	ca, key, _ := newExpiredCA(t)
	for name, change := range map[string]func(*Certificate){
		"failure":       func(c *Certificate) { c.Result.Failure = &api.ErasureFailure{} },
		"not verified":  func(c *Certificate) { c.Result.Verification.Passed = false },
		"nothing read":  func(c *Certificate) { c.Result.Verification.BytesRead = 0 },
		"partly erased": func(c *Certificate) { c.Result.Bytes-- },
		"no identity":   func(c *Certificate) { c.Result.Disk.Serial = "" },
		"purge of a volume": func(c *Certificate) {
			c.Result.Method, c.Result.Category, c.Result.Disk.Model = api.ErasureSCSISanitize, api.ErasurePurge, "LOGICAL VOLUME"
		},
		"overwrite as purge": func(c *Certificate) { c.Result.Category = api.ErasurePurge },
		"unknown method":     func(c *Certificate) { c.Result.Method = "discard" },
		"no approver":        func(c *Certificate) { c.ApprovedBy = "" },
	} {
		c := example()
		change(&c)
		if _, err := Sign(c, ca, key); err == nil {
			t.Errorf("%s: signed", name)
		}
	}
	if _, err := Sign(example(), ca, nil); err == nil {
		t.Error("signed without a key")
	}
}

func TestCheckResult(t *testing.T) {
	r := example().Result
	if err := CheckResult(api.ErasureRequest{ID: "e1", Disk: r.Disk}, r); err != nil {
		t.Error(err)
	}
	for _, req := range []api.ErasureRequest{
		{ID: "e2", Disk: r.Disk},
		{ID: "e1", Disk: api.Disk{Serial: "S2", Size: 4096}},
		{ID: "e1", Disk: api.Disk{Serial: "S1", Size: 8192}},
		{ID: "e1", Disk: r.Disk, Method: api.ErasureNVMeSanitize},
	} {
		if CheckResult(req, r) == nil {
			t.Errorf("accepted for %+v", req)
		}
	}
}
