package boot

import (
	"encoding/csv"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

// A quirkField converts one field of an api.FirmwareQuirk, a workaround for faulty firmware, to and
// from the KEY=VALUE text that is used on command lines.
type quirkField struct {
	Key  string // as in KEY=VALUE
	List bool   // the key may be repeated

	// Get returns the field's values, and none if it is unset.
	Get func(*api.FirmwareQuirk) []string
	// Set sets the field or, for a list, appends to it.
	Set func(*api.FirmwareQuirk, string) error
}

// These are the settings of a quirk in its text format, by section.
var (
	nameFields = []quirkField{
		scalarField("name", func(f *api.FirmwareQuirk) *string { return &f.Name }, parseText),
		scalarField("description", func(f *api.FirmwareQuirk) *string { return &f.Description }, parseText),
	}
	matchFields = []quirkField{
		listField("mac", func(f *api.FirmwareQuirk) *[]string { return &f.Match.MACPrefixes }, parseText, toText),
		listField("arch", func(f *api.FirmwareQuirk) *[]int { return &f.Match.Architectures }, parseNumber, toText),
		listField("client", func(f *api.FirmwareQuirk) *[]api.BootClient { return &f.Match.Clients }, parseText, toText),
		scalarField("vendor-class", func(f *api.FirmwareQuirk) *string { return &f.Match.VendorClass }, parseText),
		scalarField("user-class", func(f *api.FirmwareQuirk) *string { return &f.Match.UserClass }, parseText),
		listField("option", func(f *api.FirmwareQuirk) *[]api.QuirkOption { return &f.Match.Options }, parseOption, formatOption),
	}
	effectFields = []quirkField{
		scalarField("treat-as", func(f *api.FirmwareQuirk) *api.BootClient { return &f.Effect.TreatAs }, parseText),
		{Key: "treat-as-arch", Get: getArch, Set: setArch},
		scalarField("loader", func(f *api.FirmwareQuirk) *string { return &f.Effect.Loader }, parseText),
		listField("drop-option", func(f *api.FirmwareQuirk) *[]int { return &f.Effect.DropOptions }, parseNumber, toText),
		listField("set-option", func(f *api.FirmwareQuirk) *[]api.QuirkOption { return &f.Effect.SetOptions }, parseOption, formatOption),
		scalarField("broadcast", func(f *api.FirmwareQuirk) *bool { return &f.Effect.Broadcast }, parseBool),
		scalarField("tftp-max-blksize", func(f *api.FirmwareQuirk) *int { return &f.Effect.TFTPMaxBlkSize }, parseNumber),
		scalarField("tftp-max-windowsize", func(f *api.FirmwareQuirk) *int { return &f.Effect.TFTPMaxWindowSize }, parseNumber),
	}
	quirkFields = slices.Concat(nameFields, matchFields, effectFields)
)

// scalarField returns a setting with one value. The function at returns a pointer to the setting's
// field in a quirk.
func scalarField[T comparable](key string, at func(*api.FirmwareQuirk) *T, parse func(string) (T, error)) quirkField {
	return quirkField{Key: key,
		Get: func(f *api.FirmwareQuirk) []string {
			var unset T
			if *at(f) == unset {
				return nil
			}
			return []string{toText(*at(f))}
		},
		Set: func(f *api.FirmwareQuirk, s string) (err error) {
			*at(f), err = parse(s)
			return err
		}}
}

// listField returns a setting that may be repeated. The function at returns a pointer to the setting's
// field in a quirk.
func listField[T any](key string, at func(*api.FirmwareQuirk) *[]T, parse func(string) (T, error), format func(T) string) quirkField {
	return quirkField{Key: key, List: true,
		Get: func(f *api.FirmwareQuirk) (values []string) {
			for _, v := range *at(f) {
				values = append(values, format(v))
			}
			return values
		},
		Set: func(f *api.FirmwareQuirk, s string) error {
			v, err := parse(s)
			*at(f) = append(*at(f), v)
			return err
		}}
}

func toText[T any](v T) string { return fmt.Sprint(v) }

func parseText[T ~string](s string) (T, error) { return T(s), nil }

func parseNumber(s string) (int, error) {
	n, err := strconv.Atoi(s)
	if err != nil {
		return 0, fmt.Errorf("%.40q is not a number", s)
	}
	return n, nil
}

func parseBool(s string) (bool, error) {
	b, err := strconv.ParseBool(s)
	if err != nil {
		return false, fmt.Errorf("%.40q is not true or false", s)
	}
	return b, nil
}

// parseOption parses a DHCP option in the form CODE:VALUE.
func parseOption(s string) (api.QuirkOption, error) {
	invalid := fmt.Errorf("%.40q is not CODE:VALUE", s)
	number, value, ok := strings.Cut(s, ":")
	if !ok {
		return api.QuirkOption{}, invalid
	}
	code, err := strconv.Atoi(number)
	if err != nil {
		return api.QuirkOption{}, invalid
	}
	return api.QuirkOption{Code: code, Value: value}, nil
}

func formatOption(o api.QuirkOption) string { return strconv.Itoa(o.Code) + ":" + o.Value }

func getArch(f *api.FirmwareQuirk) []string {
	if f.Effect.TreatAsArch == nil {
		return nil
	}
	return []string{strconv.Itoa(*f.Effect.TreatAsArch)}
}

func setArch(f *api.FirmwareQuirk, s string) error {
	a, err := parseNumber(s)
	f.Effect.TreatAsArch = &a
	return err
}

// quirkSettings returns the values that f has for the given fields, each as KEY=VALUE.
func quirkSettings(f api.FirmwareQuirk, fields []quirkField) (settings []string) {
	for _, field := range fields {
		for _, v := range field.Get(&f) {
			settings = append(settings, field.Key+"="+v)
		}
	}
	return settings
}

// FormatQuirk returns f in the format that ParseQuirk reads.
func FormatQuirk(f api.FirmwareQuirk) string {
	var b strings.Builder
	csv.NewWriter(&b).WriteAll([][]string{quirkSettings(f, quirkFields)})
	return strings.TrimSuffix(b.String(), "\n")
}

// ParseQuirk parses comma-separated KEY=VALUE settings. A setting that contains a comma
// is enclosed in double quotes, as in CSV. Use CheckQuirks to validate the result.
func ParseQuirk(s string) (f api.FirmwareQuirk, err error) {
	errSyntax := errors.New(`expected KEY=VALUE,… on one line, with "KEY=VALUE" for a value that contains a comma`)
	lines, err := csv.NewReader(strings.NewReader(s)).ReadAll()
	if err != nil {
		return f, errSyntax
	}
	if len(lines) != 1 {
		return f, errSyntax
	}
	seen := map[string]bool{}
	for _, setting := range lines[0] {
		key, value, _ := strings.Cut(strings.TrimSpace(setting), "=")
		i := slices.IndexFunc(quirkFields, func(field quirkField) bool { return field.Key == key })
		switch {
		case i < 0:
			return f, fmt.Errorf("unknown key %.40q (%s)", key, strings.Join(quirkKeys(), ", "))
		case value == "":
			return f, fmt.Errorf("%s needs a value, as in %[1]s=VALUE", key)
		case seen[key] && !quirkFields[i].List:
			return f, fmt.Errorf("%s is given twice", key)
		}
		seen[key] = true
		if err := quirkFields[i].Set(&f, value); err != nil {
			return f, fmt.Errorf("%s: %w", key, err)
		}
	}
	if f.Name == "" {
		return f, errors.New("name= is required")
	}
	return f, nil
}

func quirkKeys() (keys []string) {
	for _, field := range quirkFields {
		keys = append(keys, field.Key)
	}
	return keys
}

// PutQuirk returns a copy of list with f in place of the quirk of the same name, or else
// at the end.
func PutQuirk(list []api.FirmwareQuirk, f api.FirmwareQuirk) []api.FirmwareQuirk {
	list = slices.Clone(list)
	if i := QuirkIndex(list, f.Name); i >= 0 {
		list[i] = f
		return list
	}
	return append(list, f)
}

// QuirkIndex returns the position of the quirk with this name, or -1.
func QuirkIndex(list []api.FirmwareQuirk, name string) int {
	return slices.IndexFunc(list, func(f api.FirmwareQuirk) bool { return f.Name == name })
}
