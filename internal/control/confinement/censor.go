package confinement

import (
	"bytes"
	"cmp"
	"encoding/json"
	"reflect"
	"slices"
	"strings"

	"muster.internal/api"
)

// A censor removes other nodes from a response of any type, so that a new field cannot be forgotten. Even
// the caller's own objects mention them: a drain waits for another node, or a replica moves to one.
type censor struct {
	*request
	known string // what the caller has sent, if that must stay
	err   error
}

// clean removes the parts of v that are about other nodes, and hides their names in the rest. It returns
// false if v as a whole is about another node. It copies what v points to, which may be cached.
func (c *censor) clean(v reflect.Value) (keep bool) {
	switch v.Kind() {
	case reflect.String:
		if v.Type() == reflect.TypeFor[string]() { // a state stays, even if a node has its name
			v.SetString(c.hideNames(v.String()))
		}
	case reflect.Struct:
		return c.cleanStruct(v)
	case reflect.Slice:
		c.cleanSlice(v)
	case reflect.Map:
		c.cleanMap(v)
	case reflect.Pointer, reflect.Interface:
		if v.IsNil() {
			return true
		}
		copied, keep := c.cleanCopy(v.Elem())
		if v.Kind() == reflect.Pointer {
			copied = copied.Addr()
		}
		v.Set(copied)
		return keep
	}
	return true
}

func (c *censor) cleanCopy(v reflect.Value) (copied reflect.Value, keep bool) {
	copied = reflect.New(v.Type()).Elem()
	copied.Set(v)
	return copied, c.clean(copied)
}

func (c *censor) cleanStruct(v reflect.Value) (keep bool) {
	if !c.maySee(v.Addr().Interface()) {
		return false
	}
	t := v.Type()
	_, ofModule := t.FieldByName("Module")
	for i := range t.NumField() {
		f, value := t.Field(i), v.Field(i)
		switch name := jsonName(f); {
		case !f.IsExported():
		case name == "node_id" && value.String() != "" && !c.limit.Nodes[value.String()]:
			return false
		case name == "labels", value.Kind() == reflect.String && (name == "module" || name == "name" && ofModule):
			// These do not name a node, even if one is called the same.
		case value.Kind() == reflect.String && (name == "selector" || name == "next"): // the caller sends them back
		case c.clean(value):
		case f.Anonymous || f.Name == "Body":
			return false
		default:
			value.SetZero()
		}
	}
	return true
}

// maySee decides about the objects that name their node other than in a field node_id.
func (c *censor) maySee(object any) bool {
	var subject string
	switch o := object.(type) {
	case *api.AuditEntry:
		subject = o.Subject
	case *api.FeedEvent:
		subject = o.Subject
	case *api.Rollout:
		if o.Kind != api.RolloutReboot || len(o.Nodes) > 0 {
			return o.RebootsOnly(c.limit.Nodes)
		}
		subject = "rollout/" + o.ID // lists omit the nodes
	default:
		return true
	}
	kind, id, _ := strings.Cut(subject, "/")
	own, err := c.owns(kind, id)
	c.err = cmp.Or(c.err, err)
	return own
}

func (c *censor) cleanSlice(v reflect.Value) {
	if raw, isJSON := v.Addr().Interface().(*json.RawMessage); isJSON {
		*raw = c.cleanJSON(*raw)
		return
	}
	if v.Len() == 0 || v.Type().Elem().Kind() == reflect.Uint8 {
		return
	}
	kept := reflect.MakeSlice(v.Type(), 0, v.Len())
	for i := range v.Len() {
		if item, keep := c.cleanCopy(v.Index(i)); keep {
			kept = reflect.Append(kept, item)
		}
	}
	v.Set(kept)
}

func (c *censor) cleanMap(v reflect.Value) {
	if v.Len() == 0 {
		return
	}
	kept := reflect.MakeMapWithSize(v.Type(), v.Len())
	for key, value := range v.Seq2() {
		isOtherNode := c.directory.isNode(key.String()) && !c.limit.Nodes[key.String()]
		if item, keep := c.cleanCopy(value); keep && !isOtherNode {
			kept.SetMapIndex(key, item)
		}
	}
	v.Set(kept)
}

func (c *censor) cleanJSON(raw json.RawMessage) json.RawMessage {
	if text := string(raw); c.hideNames(text) == text && !strings.Contains(text, `\`) { // an escape could disguise a name
		return raw
	}
	var tree any
	d := json.NewDecoder(bytes.NewReader(raw))
	d.UseNumber()
	c.err = cmp.Or(c.err, d.Decode(&tree))
	c.clean(reflect.ValueOf(&tree).Elem())
	raw, _ = json.Marshal(tree) // it has just been decoded
	return raw
}

// hideNames replaces the words of a text that identify another node.
func (c *censor) hideNames(text string) string {
	var out strings.Builder
	copied := 0
	for i := 0; i < len(text); i++ {
		if i > 0 && inWord(text[i-1]) {
			continue
		}
		name := c.directory.nameAt(text[i:])
		if name == "" {
			continue
		}
		if !slices.ContainsFunc(c.directory.named[name], c.limit.Allows) && !strings.Contains(c.known, name) {
			out.WriteString(text[copied:i] + api.HiddenNode)
			copied = i + len(name)
		}
		i += len(name) - 1
	}
	return out.String() + text[copied:]
}

// nameAt returns the longest name that text begins with, as a whole word, or "".
func (d *directory) nameAt(text string) string {
	for _, n := range d.lengths {
		if (n == len(text) || n < len(text) && !inWord(text[n])) && d.named[text[:n]] != nil {
			return text[:n]
		}
	}
	return ""
}

func inWord(b byte) bool {
	return b == '-' || b == '_' || '0' <= b && b <= '9' || 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z'
}
