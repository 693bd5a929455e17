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

// These limits apply to every field that is not in the exceptions table.
const (
	MaxText  = 512  // bytes; a longer text is cut
	MaxItems = 1024 // items; a longer list or map is refused, because a truncated list could mislead
)

const (
	maxReason = 1024      // bytes of an error message
	maxRef    = 4096 + 64 // bytes of a resource reference: the longest path plus the resource's kind
)

// A limit restricts the size of one field of a message, and of the elements, keys and values in that field.
type limit struct {
	text  int // the maximum length in bytes; 0 means MaxText
	items int // the maximum length of a list or map; 0 means MaxItems
	// name is true for text that must stay equal to a name in a declaration. Such names may contain Unicode
	// format characters, so only control characters cause the text to be cleaned.
	name bool
	// verbatim leaves the field untouched, because the code that parses the field enforces its limits.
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
	fieldOf[api.DeclarationDigests]("Data"):        {items: resource.MaxResources},
	fieldOf[api.ErasureFailure]("Message"):         {text: maxReason},
	fieldOf[api.Hardware]("Settings"):              {verbatim: true},
	fieldOf[api.LinkPoll]("Erasing"):               {text: 4096},
	fieldOf[api.LinkPoll]("Orders"):                {items: api.MaxOrderReports},
	fieldOf[api.LogBatch]("Lines"):                 {items: 4096},
	fieldOf[api.PackageList]("Packages"):           {items: api.MaxPackages},
	fieldOf[api.PackageList]("Updates"):            {items: api.MaxPackages},
	fieldOf[api.PatchVersions]("Versions"):         {items: api.MaxPatchUpdates},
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

	fieldOf[api.Leftovers]("Kernels"):      {text: 128, items: api.MaxLeftovers},
	fieldOf[api.Leftovers]("Roots"):        {text: 64, items: api.MaxLeftovers},
	fieldOf[api.TurnCheck]("Requirements"): {items: 8},
	fieldOf[api.TurnCheck]("Unmet"):        {items: 8 * api.MaxCheckNotes},
	fieldOf[api.Requirement]("Faults"):     {items: api.MaxCheckNotes},
	fieldOf[api.Requirement]("Unchecked"):  {items: api.MaxCheckNotes},

	fieldOf[api.ModuleCertificateRequest]("CSR"): {verbatim: true},
	fieldOf[api.ModuleCertificateRequest]("CRL"): {verbatim: true},

	fieldOf[api.BooterStatus]("Staged"):         {text: 80, items: 1000},
	fieldOf[api.BooterStatus]("Errors"):         {text: maxReason, items: api.MaxBooterErrors},
	fieldOf[api.BooterStatus]("StagingErrors"):  {text: maxReason, items: api.MaxBooterErrors},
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

// Bound turns every string in *message into one short line without control characters, and returns a
// CodeInvalid problem if a list is too long. It walks the message by reflection, so a new field is
// covered without a change here.
func Bound(message any) error {
	if err := bound(reflect.ValueOf(message), limit{}); err != nil {
		return api.Invalid(cmp.Or(strings.TrimPrefix(err.path, "."), "body"), "%s", err.problem)
	}
	return nil
}

// A violation is the reason why a message is refused.
type violation struct{ path, problem string }

// in prepends the enclosing field or index to the violation's path, and returns v.
func (v *violation) in(parent string) *violation {
	v.path = parent + v.path
	return v
}

// bound applies l to v and to the values in it, in place. It returns nil if v is acceptable.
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
		if maxItems := cmp.Or(l.items, MaxItems); v.Len() > maxItems {
			return &violation{problem: fmt.Sprintf("has a length of %d, and may have at most %d", v.Len(), maxItems)}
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

// boundStruct applies the special rules for v's type, if any, and then bounds each exported field.
func boundStruct(v reflect.Value) *violation {
	// Some struct types, such as a hardware inventory, have their own rules for cleaning their fields.
	skipFields, err := repair(v.Addr().Interface())
	if err != nil {
		return err
	}
	if skipFields {
		return nil
	}
	for i := range v.NumField() {
		if isWithinAnyLimit(v.Field(i)) {
			continue // this spares most fields the search for their limit
		}
		f := v.Type().Field(i)
		l := exceptions[field{v.Type(), f.Name}]
		if !f.IsExported() || l.verbatim || f.Tag == `json:"-"` {
			continue
		}
		if err := bound(v.Field(i), l); err != nil {
			if f.Anonymous {
				return err // an embedded struct has no name in the JSON path
			}
			name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			return err.in("." + name)
		}
	}
	return nil
}

// isWithinAnyLimit reports whether v is a number, a boolean or an empty string.
func isWithinAnyLimit(v reflect.Value) bool {
	switch v.Kind() {
	case reflect.Bool, reflect.Int, reflect.Int64, reflect.Float64:
		return true
	case reflect.String:
		return v.Len() == 0
	}
	return false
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

// boundMap bounds the keys and values of a map. Map entries cannot be changed in place, so each entry
// is replaced with a cleaned copy. Sorting the keys makes the result deterministic when two keys
// become equal.
func boundMap(v reflect.Value, l limit) *violation {
	keys := v.MapKeys()
	slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) })
	for _, oldKey := range keys {
		key := reflect.New(oldKey.Type()).Elem()
		key.Set(oldKey)
		element := reflect.New(v.Type().Elem()).Elem()
		element.Set(v.MapIndex(oldKey))

		err := bound(key, l)
		if err == nil {
			err = bound(element, l)
		}
		if err != nil {
			return err.in(fmt.Sprintf(".%.64v", key))
		}
		v.SetMapIndex(oldKey, reflect.Value{}) // deletes the entry
		v.SetMapIndex(key, element)
	}
	return nil
}

// boundJSON cleans every string literal in a JSON document. It scans the text instead of decoding it
// into a type, so that it also covers fields that only a newer agent sends.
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
		// Find the closing quote, skipping escaped characters.
		end := start + 1
		for ; rest[end] != '"'; end++ {
			if rest[end] == '\\' {
				end++
			}
		}
		literal := rest[start : end+1]
		var text string
		_ = json.Unmarshal(literal, &text) // the document is valid
		if clean := (limit{}).clean(text); clean != text {
			literal, _ = json.Marshal(clean)
		}
		out = append(out, rest[:start]...)
		out = append(out, literal...)
		rest = rest[end+1:]
	}
}

// clean returns s as one line of valid UTF-8 within the limit. A text that was cut ends in an ellipsis.
func (l limit) clean(s string) string {
	const ellipsis = "…"
	maxBytes := cmp.Or(l.text, MaxText)
	forbidden := api.IsControlOrFormat
	if l.name {
		forbidden = unicode.IsControl
	}
	needsCleaning := func(r rune) bool {
		isPrintableASCII := ' ' <= r && r <= '~' // the common case needs no Unicode tables
		return !isPrintableASCII && forbidden(r)
	}

	wasCut := len(s) > maxBytes
	if wasCut {
		s = s[:maxBytes]
	}
	if !utf8.ValidString(s) || strings.ContainsFunc(s, needsCleaning) {
		s = api.OneLine(api.CleanLogText(s))
	}
	if wasCut || len(s) > maxBytes { // cleaning can make the text longer
		return strings.ToValidUTF8(s[:min(len(s), maxBytes-len(ellipsis))], "") + ellipsis
	}
	return s
}
