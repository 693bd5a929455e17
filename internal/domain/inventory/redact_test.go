package inventory

import "testing"

// The redacted form is stored and compared, so its bytes must stay stable.
func TestRedactEncodesCanonically(t *testing.T) {
	for in, want := range map[string]string{
		`{ }`: `{}`,
		`{"b":[],"a":[1,2.50,-1e3,true,false,null,"x"],"c":{"z":{},"y":""}}`: `{"a":[1,2.50,-1e3,true,false,null,"x"],"b":[],"c":{"y":"","z":{}}}`,
		`{"a<b>":"&","q\"":"\\ \u2028 \u0007 \n é"}`:                         `{"a\u003cb\u003e":"\u0026","q\"":"\\ \u2028 \u0007 \n é"}`,
		`{"n":1.0,"n":2}`: `{"n":2}`,
	} {
		if got, err := Redact([]byte(in)); err != nil || string(got) != want {
			t.Errorf("Redact(%s) = %s, %v; want %s", in, got, err, want)
		}
	}
}

// Every secret key must fit in the fixed-size buffer of isSecret.
func TestSecretKeysAreFound(t *testing.T) {
	for key := range secretKeys {
		if !isSecret(key) {
			t.Errorf("isSecret(%q) = false, want true", key)
		}
	}
}
