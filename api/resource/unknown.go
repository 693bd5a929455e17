package resource

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"muster.internal/api/strictjson"
)

// An UnknownResource is a resource from a newer control plane that this version cannot decode.
// It is never applied. Its JSON is preserved so that an updated agent can apply it.
type UnknownResource struct {
	Text json.RawMessage
	Ref  Ref
	// Reason names the kind or field that this version does not support.
	Reason string
	// Unidentified means that Ref is a guess, so the resource could correspond to anything
	// on the machine.
	Unidentified bool
}

// ref returns u.Ref, or "" if u is nil. Resource.spec returns a nil u for a resource without a kind.
func (u *UnknownResource) ref() Ref {
	if u == nil {
		return ""
	}
	return u.Ref
}

func (u *UnknownResource) traits() traits           { return traits{kind: u.ref().Kind()} }
func (u *UnknownResource) key() string              { return u.ref().Key() }
func (u *UnknownResource) cloneInto(r *Resource)    { r.Unknown = clonePointer(u) } // the copy can share Text, which never changes
func (*UnknownResource) validate(scope, reportFunc) {}
func (*UnknownResource) eachText(visitFunc)         {}
func (*UnknownResource) eachSecret(visitFunc)       {} // Declaration.Redacted replaces all of Text instead
func (*UnknownResource) stores() []Store            { return nil }

// desiredState returns a state that no machine is in.
func (*UnknownResource) desiredState(map[string]string) (State, error) {
	return State{FieldType: "unknown"}, nil
}

// newUnknownResource wraps a resource that failed to decode, recovering its Ref and dependencies
// if possible. position is its number in the declaration, counted from 1. That number stands in for
// a path or name that cannot be recovered.
func newUnknownResource(text []byte, position int, flaw *strictjson.Error) Resource {
	u := &UnknownResource{Text: text, Unidentified: true, Reason: fmt.Sprintf("this value (%v)", flaw)}
	var fields map[string]json.RawMessage
	_ = json.Unmarshal(text, &fields) // fields stays empty if text is not an object
	r := Resource{Unknown: u}
	_ = json.Unmarshal(fields["after"], &r.After)
	kind, known := guessKind(fields)
	key := guessKey(kind, known, fields[string(kind)])
	if flaw.Flaw == strictjson.UnknownField {
		u.Reason = fmt.Sprintf("the field %q", flaw.Name)
	}
	switch {
	case kind == "":
		kind = "resource"
	case !known:
		u.Reason = fmt.Sprintf("the kind %q", kind)
	default:
		u.Unidentified = key == ""
	}
	if key == "" {
		key = fmt.Sprint(position)
	}
	u.Ref = NewRef(kind, key)
	return r
}

// guessKind guesses the kind of a JSON object: its only known kind or, failing that,
// its only field that is an object.
func guessKind(fields map[string]json.RawMessage) (kind Kind, known bool) {
	var knownKinds, otherObjects []Kind
	for name, value := range fields {
		switch {
		case slices.Contains(Kinds, Kind(name)):
			knownKinds = append(knownKinds, Kind(name))
		case bytes.HasPrefix(value, []byte("{")):
			otherObjects = append(otherObjects, Kind(name))
		}
	}
	switch {
	case len(knownKinds) == 1:
		return knownKinds[0], true
	case len(knownKinds) == 0 && len(otherObjects) == 1:
		return otherObjects[0], false
	}
	return "", false
}

// guessKey returns the path or name of a resource, or "". text is the JSON object in its kind field, and
// isKnownKind says whether this version knows the kind.
func guessKey(kind Kind, isKnownKind bool, text json.RawMessage) (key string) {
	if kind == KindNetwork {
		return NetworkRef.Key()
	}
	var fields map[string]json.RawMessage
	_ = json.Unmarshal(text, &fields)
	keyFields := []string{"path", "name"}
	if isKnownKind {
		keyFields = []string{kind.traits().keyField}
	}
	for _, name := range keyFields {
		if json.Unmarshal(fields[name], &key) == nil && key != "" {
			break
		}
	}
	if kind == KindService {
		return UnitName(key)
	}
	return key
}

// FirstUnidentified returns the guessed Ref of the first resource that this version can neither
// decode nor match to anything on the machine (see UnknownResource.Unidentified), or "".
func (d *Declaration) FirstUnidentified() Ref {
	for i := range d.Resources {
		if u := d.Resources[i].Unknown; u != nil && u.Unidentified {
			return u.Ref
		}
	}
	return ""
}

// MarshalJSON encodes r. An unknown resource is written exactly as it was received.
func (r Resource) MarshalJSON() ([]byte, error) {
	if r.Unknown != nil {
		return r.Unknown.Text, nil
	}
	type plain Resource // has no MarshalJSON method
	// File has no MarshalJSON method of its own, because that would make another pass over all contents.
	if r.File != nil && r.File.Empty && !r.File.hasContentField() {
		return marshalUnescaped(struct {
			File emptyFile `json:"file"`
			plain
		}{emptyFile{Path: r.File.Path, File: r.File}, plain(r)})
	}
	return marshalUnescaped(plain(r))
}

// marshalUnescaped encodes v without HTML escaping; the outer encoder applies its own setting.
func marshalUnescaped(v any) ([]byte, error) {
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
	decoded, errs, err := decodeJSON(text, true)
	*d = decoded
	return cmp.Or(err, joinErrors(errs))
}

// Requiring returns r in a form that every agent decodes as an UnknownResource, because it has an additional
// field with the name of the given feature. The agent fails that resource alone, and changes nothing about it.
// Its report names the feature, and says to update the agent.
func (r Resource) Requiring(feature string) Resource {
	text, _ := r.MarshalJSON() // cannot fail, because r was decoded from JSON
	members := bytes.TrimPrefix(bytes.TrimSpace(text), []byte("{"))
	text = fmt.Appendf(nil, "{%q:true,%s", feature, members)
	reason := fmt.Sprintf("the field %q", feature)
	return Resource{After: r.After, Unknown: &UnknownResource{Text: text, Ref: r.Ref(), Reason: reason}}
}
