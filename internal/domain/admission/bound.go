package admission

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// The limits of every value that exceptions does not mention.
const (
	MaxText  = 512  // bytes; a longer text is cut
	MaxItems = 1024 // in a list or map; a longer one is refused, because a part could mislead
)

const (
	maxReason = 1024
	maxRef    = 4096 + 64 // the longest path, and a kind
)

// A limit applies to a field, and to the elements, keys and values in it.
type limit struct {
	text, items int // 0 means the default
	// name marks text that is compared with a declaration, which may have format characters.
	name bool
	// verbatim exempts a value that its own parser bounds.
	verbatim bool
}

// A field is a struct type and the name of one of its fields.
type field struct {
	of   reflect.Type
	name string
}

func fieldOf[T any](name string) field { return field{reflect.TypeFor[T](), name} }

// exceptions holds the fields for which the default limits do not fit.
var exceptions = map[field]limit{
	fieldOf[resource.Report]("Lines"):  {items: 2 * resource.MaxResources},
	fieldOf[resource.Revert]("Reason"): {text: maxReason},
	fieldOf[resource.Line]("Reason"):   {text: maxReason},

	fieldOf[api.DeclarationDigests]("Digests"):     {text: maxRef, items: 2 * resource.MaxResources, name: true},
	fieldOf[api.ErasureFailure]("Message"):         {text: maxReason},
	fieldOf[api.Hardware]("Settings"):              {verbatim: true},
	fieldOf[api.LinkPoll]("Erasing"):               {text: 4096},
	fieldOf[api.LogBatch]("Lines"):                 {items: 4096},
	fieldOf[api.PackageList]("Packages"):           {items: api.MaxPackages},
	fieldOf[api.PackageList]("Updates"):            {items: api.MaxPackages},
	fieldOf[api.PatchResult]("Versions"):           {items: api.MaxPatchUpdates},
	fieldOf[api.SoftwareSummary]("RebootReasons"):  {items: 8},
	fieldOf[api.SoftwareSummary]("Unchecked"):      {items: 8},
	fieldOf[api.SoftwareSummary]("SecurityBlocks"): {text: 32, items: 8},
	fieldOf[api.LogUpload]("Output"):               {items: api.MaxConsoleOutput},
	fieldOf[resource.GuestStatus]("Addresses"):     {text: 45, items: 16},
	fieldOf[api.Profile]("Facts"):                  {items: 64},
	fieldOf[api.Profile]("Profile"):                {items: 256 << 10}, // bytes; enough for a pool of a thousand disks

	fieldOf[api.Services]("Running"):   {items: api.MaxUnits},
	fieldOf[api.Services]("Starting"):  {items: api.MaxUnits},
	fieldOf[api.Services]("Failed"):    {items: api.MaxUnits},
	fieldOf[api.Services]("Installed"): {items: api.MaxUnits},
	fieldOf[api.Services]("Declared"):  {items: api.MaxUnits},

	fieldOf[api.ModuleCertificateRequest]("CSR"): {verbatim: true},
	fieldOf[api.ModuleCertificateRequest]("CRL"): {verbatim: true},

	fieldOf[api.BooterStatus]("Staged"):         {text: 80, items: 1000},
	fieldOf[api.BooterStatus]("Errors"):         {text: maxReason, items: api.MaxBooterErrors},
	fieldOf[api.BooterStatus]("Counters"):       {text: 64, items: 1000},
	fieldOf[api.BooterStatus]("OtherAddresses"): {items: 4096},
	fieldOf[api.BooterStatus]("OtherServers"):   {items: api.MaxBooterErrors},
	fieldOf[api.BooterStatus]("Loops"):          {items: 1000},
	fieldOf[api.BooterStatus]("Sessions"):       {items: 10_000},

	fieldOf[api.Announcement]("Sysinfo"): {verbatim: true},
	fieldOf[api.Sighting]("ServiceTag"):  {verbatim: true},
	fieldOf[api.BootTrace]("Steps"):      {verbatim: true},
	fieldOf[api.BootTrace]("Others"):     {verbatim: true},
	fieldOf[api.Survey]("Disks"):         {verbatim: true},
	fieldOf[api.Survey]("Warnings"):      {verbatim: true},
	fieldOf[api.SetupProgress]("Steps"):  {verbatim: true},
	fieldOf[api.SetupOutcome]("Reason"):  {verbatim: true},
	fieldOf[api.SetupOutcome]("Log"):     {verbatim: true},
	fieldOf[api.SetupOutcome]("Stdout"):  {verbatim: true},
	fieldOf[api.SetupOutcome]("Stderr"):  {verbatim: true},

	fieldOf[api.CertificateRequest]("CSR"):  {verbatim: true},
	fieldOf[api.QuorumReport]("State"):      {verbatim: true},
	fieldOf[api.RegisterRequest]("Sysinfo"): {verbatim: true},
	fieldOf[api.EnrollRequest]("Sysinfo"):   {verbatim: true},
	fieldOf[api.RefreshRequest]("Sysinfo"):  {verbatim: true},
}

// Bound makes every text in *message one short line without control characters, and returns a
// CodeInvalid problem if a list is too long. It follows the message's type, so a new field is
// covered without a change here.
func Bound(message any) error {
	if err := bound(reflect.ValueOf(message), limit{}); err != nil {
		return api.Invalid(cmp.Or(strings.TrimPrefix(err.path, "."), "body"), "%s", err.problem)
	}
	return nil
}

// A violation is the reason why a message is refused.
type violation struct{ path, problem string }

func (v *violation) in(parent string) *violation {
	v.path = parent + v.path
	return v
}

func bound(v reflect.Value, l limit) *violation {
	switch v.Kind() {
	case reflect.String:
		if v.Type() == reflect.TypeFor[resource.Ref]() {
			l = limit{text: maxRef, name: true}
		}
		v.SetString(l.clean(v.String()))
	case reflect.Pointer:
		return bound(v.Elem(), l)
	case reflect.Struct:
		return boundStruct(v)
	case reflect.Slice, reflect.Map:
		if most := cmp.Or(l.items, MaxItems); v.Len() > most {
			return &violation{problem: fmt.Sprintf("has a length of %d, and may have at most %d", v.Len(), most)}
		}
		if v.Kind() == reflect.Map {
			return boundMap(v, l)
		}
		return boundList(v, l)
	case reflect.Interface, reflect.Array:
		return &violation{problem: "has a type that cannot be bounded"}
	}
	return nil
}

func boundStruct(v reflect.Value) *violation {
	if done, err := repair(v.Addr().Interface()); done || err != nil {
		return err
	}
	for i := range v.NumField() {
		f := v.Type().Field(i)
		l := exceptions[field{v.Type(), f.Name}]
		if !f.IsExported() || l.verbatim || f.Tag == `json:"-"` {
			continue
		}
		if err := bound(v.Field(i), l); err != nil && f.Anonymous {
			return err
		} else if err != nil {
			name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			return err.in("." + name)
		}
	}
	return nil
}

func boundList(v reflect.Value, l limit) *violation {
	if raw, isJSON := v.Addr().Interface().(*json.RawMessage); isJSON && len(*raw) > 0 {
		return boundJSON(raw)
	}
	for i := range v.Len() {
		if err := bound(v.Index(i), l); err != nil {
			return err.in(fmt.Sprintf("[%d]", i))
		}
	}
	return nil
}

func boundMap(v reflect.Value, l limit) *violation {
	keys := v.MapKeys()
	slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) })
	for _, old := range keys {
		key, element := reflect.New(old.Type()).Elem(), reflect.New(v.Type().Elem()).Elem()
		key.Set(old)
		element.Set(v.MapIndex(old))
		if err := cmp.Or(bound(key, l), bound(element, l)); err != nil {
			return err.in(fmt.Sprintf(".%.64v", key))
		}
		v.SetMapIndex(old, reflect.Value{})
		v.SetMapIndex(key, element)
	}
	return nil
}

// boundJSON bounds each string of a document, including those of fields that only a newer agent has.
func boundJSON(raw *json.RawMessage) *violation {
	if !json.Valid(*raw) {
		return &violation{problem: "is not valid JSON"}
	}
	var out []byte
	for rest := []byte(*raw); ; {
		start := bytes.IndexByte(rest, '"')
		if start < 0 {
			*raw = append(out, rest...)
			return nil
		}
		end := start + 1
		for ; rest[end] != '"'; end++ {
			if rest[end] == '\\' {
				end++
			}
		}
		text, literal := "", rest[start:end+1]
		_ = json.Unmarshal(literal, &text) // the document is valid
		if clean := (limit{}).clean(text); clean != text {
			literal, _ = json.Marshal(clean)
		}
		out, rest = append(append(out, rest[:start]...), literal...), rest[end+1:]
	}
}

// clean returns s as one line within the limit.
func (l limit) clean(s string) string {
	const ellipsis = "…"
	most, forbidden := cmp.Or(l.text, MaxText), api.IsControlOrFormat
	if l.name {
		forbidden = unicode.IsControl
	}
	long := len(s) > most
	if long {
		s = s[:most]
	}
	if !utf8.ValidString(s) || strings.ContainsFunc(s, func(r rune) bool { return (r < ' ' || r > '~') && forbidden(r) }) {
		s = api.OneLine(api.CleanLogText(s))
	}
	if long || len(s) > most {
		return strings.ToValidUTF8(s[:min(len(s), most-len(ellipsis))], "") + ellipsis
	}
	return s
}
