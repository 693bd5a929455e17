package resource

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// An Unread is a resource from a newer control plane that this version cannot decode.
// It is never applied. Its JSON is preserved so that an updated agent can apply it.
type Unread struct {
	Text json.RawMessage
	Ref  Ref
	// Why names the kind or field that this version does not support.
	Why string
	// Unclear means that Ref is a guess, so the resource could correspond to anything
	// on the machine.
	Unclear bool
}

// notRead wraps a resource that failed to decode, recovering its Ref and dependencies
// if possible. place is its position, counted from 1.
func notRead(text []byte, place int, err error) Resource {
	u := &Unread{Text: text, Unclear: true, Why: fmt.Sprintf("this value (%v)", forPeople(err))}
	var fields map[string]json.RawMessage
	_ = json.Unmarshal(text, &fields) // fields stays empty if text is not an object
	r := Resource{Unread: u}
	_ = json.Unmarshal(fields["after"], &r.After)
	kind, known := kindAmong(fields)
	key := keyAmong(kind, known, fields[string(kind)])
	if word, is := strings.CutPrefix(err.Error(), "json: unknown field "); is {
		u.Why = "the field " + word
	}
	switch {
	case kind == "":
		kind = "resource"
	case !known:
		u.Why = fmt.Sprintf("the kind %q", kind)
	default:
		u.Unclear = key == ""
	}
	if key == "" {
		key = fmt.Sprint(place)
	}
	u.Ref = NewRef(kind, key)
	return r
}

// kindAmong guesses the kind of a JSON object: its only known kind or, failing that,
// its only field that is an object.
func kindAmong(fields map[string]json.RawMessage) (kind Kind, known bool) {
	var all, others []Kind
	for name, value := range fields {
		switch {
		case slices.Contains(Kinds, Kind(name)):
			all = append(all, Kind(name))
		case bytes.HasPrefix(value, []byte("{")):
			others = append(others, Kind(name))
		}
	}
	switch {
	case len(all) == 1:
		return all[0], true
	case len(all) == 0 && len(others) == 1:
		return others[0], false
	}
	return "", false
}

// keyAmong returns the path or name in a resource's JSON.
func keyAmong(kind Kind, known bool, text json.RawMessage) (key string) {
	var fields map[string]json.RawMessage
	_ = json.Unmarshal(text, &fields)
	words := []string{"path", "name"}
	if known {
		_, word, _ := strings.Cut(keyField(kind), ".")
		words = []string{word}
	}
	for _, word := range words {
		if json.Unmarshal(fields[word], &key) == nil && key != "" {
			break
		}
	}
	if kind == KindService {
		return UnitName(key)
	}
	return key
}

// Unclear returns the first unknown resource whose target on the machine cannot be
// identified, or "".
func (d *Declaration) Unclear() Ref {
	for i := range d.Resources {
		if u := d.Resources[i].Unread; u != nil && u.Unclear {
			return u.Ref
		}
	}
	return ""
}

// MarshalJSON encodes r. An unknown resource is written exactly as it was received.
func (r Resource) MarshalJSON() ([]byte, error) {
	if r.Unread != nil {
		return r.Unread.Text, nil
	}
	type plain Resource // has no MarshalJSON method
	return marshal(plain(r))
}

// marshal encodes v without HTML escaping; the outer encoder applies its own setting.
func marshal(v any) ([]byte, error) {
	var b bytes.Buffer
	out := json.NewEncoder(&b)
	out.SetEscapeHTML(false)
	err := out.Encode(v)
	return b.Bytes(), err
}

// UnmarshalJSON decodes a declaration from another muster program, which may be newer.
// It keeps resources that it cannot decode as UnknownResource, and ignores unknown
// top-level fields. It does not validate; call Validate. Use Parse for files that
// people write.
func (d *Declaration) UnmarshalJSON(text []byte) error {
	read, errs := decodeJSON(text, true)
	*d = read
	return errors.Join(errs...)
}
