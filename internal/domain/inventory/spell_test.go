package inventory

import (
	"bytes"
	"encoding/json"
	"testing"
)

// FuzzSpell: what is written is, to the byte, what encoding/json would write.
func FuzzSpell(f *testing.F) {
	for _, text := range []string{
		`{}`, `{"b":[],"a":[1,2.50,-1e3,true,false,null,"x"],"c":{"z":{},"y":""}}`,
		`{"a<b>&c":"<&>","q\"":"\\ \u2028 \u0007 \n é \ud800"}`, "{\"\x7f\":\"\xff\"}", `{"n":1.0,"n":2}`,
	} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		root, err := decode(text)
		if err != nil {
			return
		}
		want, err := json.Marshal(root)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := spell(root); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s, %v, and not %s", got, err, want)
		}
	})
}

// Every key of a secret fits into the room where keys are compared.
func TestSecretKeysAreFound(t *testing.T) {
	for key := range secretKeys {
		if !isSecret(key) {
			t.Errorf("%s is not taken for a secret", key)
		}
	}
}
