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

// A censor edits a response for a caller whose access is limited to the nodes that match a selector.
// It removes or hides every mention of the nodes outside that limit. Even objects that the caller may
// see mention such nodes, for example when a drain waits for another node or a replica moves to
// another node. The censor uses reflection, so that a new field of a response cannot be forgotten.
type censor struct {
	*request
	known   string // text that the caller has sent; the IDs in it are not hidden
	inNames bool   // the censor is within a field whose strings are the names of nodes
	err     error
}

// clean removes the parts of v that are about nodes that the caller may not see, and hides the IDs of
// those nodes in the rest. It returns false if v as a whole is about such a node. Values that v points
// to may be shared with a cache, so clean replaces them with copies instead of changing them.
func (c *censor) clean(v reflect.Value) (keep bool) {
	switch v.Kind() {
	case reflect.String:
		text := v.String()
		if !c.inNames {
			v.SetString(c.hideIDs(text))
		} else if text != "" && !c.isOwnName(text) {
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

// isOwnName reports whether name is the ID or the hostname of a node that the caller may see.
func (c *censor) isOwnName(name string) bool {
	return c.limit.Nodes[name] || slices.ContainsFunc(c.directory.byName[name], c.limit.Allows)
}

// isOtherID reports whether nodeID is set, and is not a node that the caller may see.
func (c *censor) isOtherID(nodeID string) bool { return nodeID != "" && !c.limit.Nodes[nodeID] }

// cleanCopy is like clean, but leaves v unchanged and returns a cleaned copy.
func (c *censor) cleanCopy(v reflect.Value) (copied reflect.Value, keep bool) {
	copied = reflect.New(v.Type()).Elem()
	copied.Set(v)
	return copied, c.clean(copied)
}

// cleanStruct cleans each field of the struct v, and zeroes the fields that are wholly about a node
// that the caller may not see. It returns false if the struct itself is about such a node.
func (c *censor) cleanStruct(v reflect.Value) (keep bool) {
	if !c.maySee(v.Addr().Interface()) {
		return false
	}
	t := v.Type()
	for i := range t.NumField() {
		f, value := t.Field(i), v.Field(i)
		switch {
		case !f.IsExported():
		case jsonName(f) == "node_id" && c.isOtherID(value.String()):
			return false
		case f.Tag.Get("limited") == "node names":
			names := censor{request: c.request, inNames: true}
			names.clean(value)
		default:
			if c.clean(value) {
				continue
			}
			if f.Anonymous || f.Name == "Body" {
				return false // the field is the struct's main content
			}
			value.SetZero()
		}
	}
	return true
}

// maySee reports whether the caller may see the object, if that is an audit entry, an event, a hardware
// diff or a rollout. These types concern nodes, but lack the field node_id that cleanStruct checks.
// maySee returns true for every other type.
func (c *censor) maySee(object any) bool {
	own := true
	var err error
	switch o := object.(type) {
	case *api.AuditEntry:
		own, err = c.ownsEntry(o.Subject, o.Seq)
	case *api.FeedEvent:
		own, err = c.ownsEntry(o.Subject, o.ID)
	case *api.HardwareDiff: // its changes reveal both of the compared inventories
		own = !c.isOtherID(o.From.NodeID) && !c.isOtherID(o.To.NodeID)
	case *api.Rollout:
		if o.Kind == api.RolloutReboot && len(o.Nodes) == 0 {
			own, err = c.ownsRollout(o.ID) // a list of rollouts omits their nodes, so load them
		} else {
			own = o.OnlyOn(c.limit.Nodes)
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

// cleanJSON applies clean to an encoded JSON document.
func (c *censor) cleanJSON(raw json.RawMessage) json.RawMessage {
	// Decoding is needed only if the text has an ID to hide, or an escape that could disguise an ID.
	if text := string(raw); c.hideIDs(text) == text && !strings.Contains(text, `\`) {
		return raw
	}
	var tree any
	d := json.NewDecoder(bytes.NewReader(raw))
	d.UseNumber()
	c.err = cmp.Or(c.err, d.Decode(&tree))
	c.clean(reflect.ValueOf(&tree).Elem())
	raw, _ = json.Marshal(tree) // a tree that was decoded from JSON always encodes
	return raw
}

// hideIDs replaces the IDs of nodes that the caller may not see with api.HiddenNode. Where a short ID
// is part of a title such as "web1 (SHORTID)", it replaces the whole title. It searches for IDs and
// not for hostnames, because an ID does not occur by chance in the caller's own data.
func (c *censor) hideIDs(text string) string {
	var out strings.Builder
	copied := 0 // text[:copied] has been written to out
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
			titleStart := strings.LastIndexAny(name, " \n\"(") + 1
			before = name[:titleStart]
			copied = end + len(")")
		}
		out.WriteString(before + api.HiddenNode)
	}
	return out.String() + text[copied:]
}

// inWord reports whether b can be part of an ID or a hostname label.
func inWord(b byte) bool {
	isDigit := '0' <= b && b <= '9'
	isLower := 'a' <= b && b <= 'z'
	isUpper := 'A' <= b && b <= 'Z'
	isAlphanumeric := isDigit || isLower || isUpper
	return isAlphanumeric || b == '-' || b == '_'
}
