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
	known   string // what the caller has sent, if that must stay
	inNames bool   // within a field whose strings are the names of nodes
	err     error
}

// clean removes the parts of v that are about other nodes, and hides their IDs in the rest. It returns
// false if v as a whole is about another node. It copies what v points to, which may be cached.
func (c *censor) clean(v reflect.Value) (keep bool) {
	switch v.Kind() {
	case reflect.String:
		if text := v.String(); !c.inNames {
			v.SetString(c.hideIDs(text))
		} else if text != "" && !c.limit.Nodes[text] && !slices.ContainsFunc(c.directory.byName[text], c.limit.Allows) {
			v.SetString(api.HiddenNode)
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
	for i := range t.NumField() {
		f, value := t.Field(i), v.Field(i)
		switch {
		case !f.IsExported():
		case jsonName(f) == "node_id" && value.String() != "" && !c.limit.Nodes[value.String()]:
			return false
		case f.Tag.Get("limited") == "node names":
			names := censor{request: c.request, inNames: true}
			names.clean(value)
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
	own, err := true, error(nil)
	switch o := object.(type) {
	case *api.AuditEntry:
		own, err = c.ownsEntry(o.Subject, o.Seq)
	case *api.FeedEvent:
		own, err = c.ownsEntry(o.Subject, o.ID)
	case *api.HardwareDiff: // its changes describe both collections
		own = (o.From.NodeID == "" || c.limit.Nodes[o.From.NodeID]) && (o.To.NodeID == "" || c.limit.Nodes[o.To.NodeID])
	case *api.Rollout:
		if own = o.OnlyOn(c.limit.Nodes); o.Kind == api.RolloutReboot && len(o.Nodes) == 0 { // lists omit the nodes
			own, err = c.ownsRollout(o.ID)
		}
	}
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
	if text := string(raw); c.hideIDs(text) == text && !strings.Contains(text, `\`) { // an escape could disguise an ID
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

// hideIDs replaces the IDs of other nodes in a text, and with a short ID the rest of its api.NodeTitle. IDs
// do not occur by chance, so the caller's own data stays as it is, whatever other nodes are called.
func (c *censor) hideIDs(text string) string {
	var out strings.Builder
	copied := 0
	for start, end := 0, 0; start < len(text); start = end + 1 {
		for end = start; end < len(text) && inWord(text[end]); {
			end++
		}
		word := text[start:end]
		nodes := c.directory.byID[word]
		if nodes == nil || slices.ContainsFunc(nodes, c.limit.Allows) || strings.Contains(c.known, word) {
			continue
		}
		before := text[copied:start]
		copied = end
		name, opens := strings.CutSuffix(before, " (")
		if opens && len(word) == api.ShortIDLength && strings.HasPrefix(text[end:], ")") {
			before, copied = name[:strings.LastIndexAny(name, " \n\"(")+1], end+1
		}
		out.WriteString(before + api.HiddenNode)
	}
	return out.String() + text[copied:]
}

func inWord(b byte) bool {
	return b == '-' || b == '_' || '0' <= b && b <= '9' || 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z'
}
