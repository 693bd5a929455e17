package resource

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api/strictjson"
)

// unsupportedLinkKeys are the unsupportedKeys of every type of interface.
const unsupportedLinkKeys = `activation-mode critical hairpin ignore-carrier ipv6-address-generation ipv6-address-token
	ipv6-mtu neigh-suppress networkmanager openvswitch optional-addresses port-mac-learning ra-overrides renderer `

// unsupportedKeys lists the keys that netplan 1.2 has and these types lack. Any other unknown key is a typo.
var unsupportedKeys = map[reflect.Type]string{
	reflect.TypeFor[Network](): `dummy-devices modems nm-devices openvswitch tunnels virtual-ethernets vrfs wifis`,
	reflect.TypeFor[Ethernet](): unsupportedLinkKeys + `auth delay-virtual-functions-rebind embedded-switch-mode
		emit-lldp generic-receive-offload generic-segmentation-offload infiniband-mode large-receive-offload link
		receive-checksum-offload tcp-segmentation-offload tcp6-segmentation-offload transmit-checksum-offload
		virtual-function-count wakeonlan wakeonwlan`,
	reflect.TypeFor[Bond]():   unsupportedLinkKeys,
	reflect.TypeFor[VLAN]():   unsupportedLinkKeys,
	reflect.TypeFor[Bridge](): unsupportedLinkKeys,
	reflect.TypeFor[Route]():  `advertised-mss advertised-receive-window congestion-window type`,
	reflect.TypeFor[BondParameters](): `all-members-active all-slaves-active arp-all-targets fail-over-mac-policy
		learn-packet-interval packets-per-member packets-per-slave resend-igmp`,
	reflect.TypeFor[BridgeParameters](): `ageing-time aging-time hello-time max-age path-cost port-priority priority`,
}

// unsupportedForm matches the flaws of the two values for which netplan has a second form: an
// address with options, and a list of drivers.
var unsupportedForm = regexp.MustCompile(
	`(^|\.)(ethernets|bonds|vlans|bridges)\..+\.(addresses\[\d+\]: object|match\.driver: array)$`)

// whyUnsupported returns a message if the flaw is valid netplan, and "" otherwise.
func whyUnsupported(flaw *strictjson.Error) string {
	switch {
	case flaw.Flaw == strictjson.UnknownField && slices.Contains(strings.Fields(unsupportedKeys[flaw.In]), flaw.Name):
		return "this netplan key is not supported in a network resource"
	case flaw.Flaw != strictjson.WrongType || !unsupportedForm.MatchString(flaw.Field+": "+flaw.Found):
		return ""
	case flaw.Name == "driver":
		return "netplan's list of drivers is not supported in a network resource"
	case !strings.Contains(flaw.Field, ".nameservers."):
		return "netplan's options of an address are not supported in a network resource"
	}
	return ""
}

// A NetworkFile is a netplan file for cloud-init. It can use more of netplan than a network resource,
// because netplan itself will read it.
type NetworkFile struct {
	// Network is the part that muster understands.
	*Network
	// Unchecked lists the keys that Network lacks. Their values are passed on as they are.
	Unchecked []FieldError
	// Unsupported lists the values in Network that netplan accepts and a network resource does not.
	Unsupported []FieldError

	original map[string]any  // with the key "network"
	passed   map[string]bool // the paths of Unchecked in original
}

// maxUnchecked bounds the work of ParseNetwork.
const maxUnchecked = 2000

// ParseNetwork decodes and validates a netplan file or cloud-init's network-config, with or
// without the top-level key "network". The error is a *DocumentError.
func ParseNetwork(source string, text []byte) (*NetworkFile, error) {
	f := &NetworkFile{passed: map[string]bool{}}
	body, err := ToJSON(text)
	if err == nil {
		err = strictjson.Unmarshal(body, new(map[string]json.RawMessage))
	}
	if errors.Is(err, ErrNotObject) {
		err = errors.New("not a network configuration in netplan version 2 form")
	}
	if err != nil {
		return nil, Locate(source, text, []FieldError{ReadError(err)})
	}
	in := json.NewDecoder(bytes.NewReader(body))
	in.UseNumber()
	_ = in.Decode(&f.original) // it was just read as an object
	_, wrapped := f.original["network"]
	if !wrapped {
		f.original = map[string]any{"network": f.original}
	}
	locate := func(errs []FieldError) *DocumentError {
		for i := 0; i < len(errs) && !wrapped; i++ {
			errs[i].Field = strings.TrimPrefix(errs[i].Field, "network.")
		}
		return Locate(source, text, errs)
	}
	errs := f.decode()
	if f.Version == 1 {
		errs = nil // the version explains its unknown fields
	}
	var invalid []FieldError
	into := func(list *[]FieldError) reportFunc {
		return func(field, format string, args ...any) {
			*list = append(*list, FieldError{Field: "network." + field, Message: fmt.Sprintf(format, args...)})
		}
	}
	f.check(checker{into(&invalid), into(&f.Unsupported)}, f.otherInterfaces())
	if errs = append(Combine(errs, invalid), f.secrets()...); len(errs) > 0 {
		return nil, locate(errs)
	}
	if len(f.Unchecked)+len(f.Unsupported) > 0 {
		f.Unchecked, f.Unsupported = locate(f.Unchecked).Errors, locate(f.Unsupported).Errors
	}
	return f, nil
}

// decode sets the Network, and returns the flaws that netplan would refuse too. The decoder lists
// only so many, so it starts again without the unsupported keys until it finds no more.
func (f *NetworkFile) decode() (errs []FieldError) {
	for {
		var file struct {
			Network Network `json:"network"`
		}
		text, _ := json.Marshal(f.without(f.original, "")) // it came from JSON
		flaws, before := strictjson.NewReader(text, strictjson.Options{}).Decode(&file), len(f.passed)
		f.Network = &file.Network
		for _, flaw := range flaws {
			if whyUnsupported(flaw) != "" && !f.passed[flaw.Field] && len(f.passed) < maxUnchecked {
				f.passed[flaw.Field], f.Unchecked = true, append(f.Unchecked, describeFlaw(flaw))
			}
		}
		if len(f.passed) == before {
			return appendFlaws(nil, "", "", flaws)
		}
	}
}

// without returns a copy of the value at path without the keys that are passed on. An unsupportedForm
// is replaced by its plain form.
func (f *NetworkFile) without(value any, path string) any {
	switch value := value.(type) {
	case map[string]any:
		if f.passed[path] && len(value) > 0 {
			return slices.Min(slices.Collect(maps.Keys(value))) // the address
		}
		kept := map[string]any{}
		for key, child := range value {
			if at := strictjson.Join(path, key); !f.passed[at] || key == "driver" {
				kept[key] = f.without(child, at)
			}
		}
		return kept
	case []any:
		if f.passed[path] && len(value) > 0 {
			return value[0] // a driver
		}
		kept := make([]any, len(value))
		for i, child := range value {
			kept[i] = f.without(child, fmt.Sprintf("%s[%d]", path, i))
		}
		return kept
	}
	return value
}

// restore undoes without: it returns into with the parts of original that are passed on.
func (f *NetworkFile) restore(into, original any, path string) any {
	if f.passed[path] {
		return original
	}
	switch into := into.(type) {
	case map[string]any:
		from, _ := original.(map[string]any)
		for key, child := range from {
			at := strictjson.Join(path, key)
			if into[key] == nil {
				key = strings.ToLower(key) // the decoder accepts fields in any case
			}
			if into[key] != nil || f.passed[at] {
				into[key] = f.restore(into[key], child, at)
			}
		}
	case []any:
		from, _ := original.([]any)
		for i := range min(len(from), len(into)) {
			into[i] = f.restore(into[i], from[i], fmt.Sprintf("%s[%d]", path, i))
		}
	}
	return into
}

// eachPassed calls visit for everything in or below the keys that are passed on. The key of a list's
// items is that of the list.
func (f *NetworkFile) eachPassed(visit func(path, key string, value any)) {
	var walk func(path, key string, value any, passed bool)
	walk = func(path, key string, value any, passed bool) {
		if passed = passed || f.passed[path]; passed {
			visit(path, key, value)
		}
		switch value := value.(type) {
		case map[string]any:
			for _, key := range slices.Sorted(maps.Keys(value)) {
				walk(strictjson.Join(path, key), key, value[key], passed)
			}
		case []any:
			for i, child := range value {
				walk(fmt.Sprintf("%s[%d]", path, i), key, child, passed)
			}
		}
	}
	walk("", "", f.original, false)
}

// otherInterfaces returns the IDs of the tunnels, Open vSwitch ports and so on, which a bridge or
// a VLAN may be built on.
func (f *NetworkFile) otherInterfaces() (ids []string) {
	f.eachPassed(func(path, key string, value any) {
		if section, is := value.(map[string]any); is && path == "network."+key {
			ids = slices.AppendSeq(ids, maps.Keys(section))
		} else if port, is := value.(string); is && key == "ports" {
			ids = append(ids, port)
		}
	})
	return ids
}

var (
	secretKey    = regexp.MustCompile(`(^|[.-])(password|psk|pin)$`)
	wireGuardKey = regexp.MustCompile(`^[A-Za-z0-9+/]{43}=$`)
)

// secrets returns an error for each password and private key, because the file is part of a plan.
func (f *NetworkFile) secrets() (errs []FieldError) {
	f.eachPassed(func(path, key string, value any) {
		text, _ := value.(string)
		if secretKey.MatchString(key) || key != "public" && wireGuardKey.MatchString(text) {
			errs = append(errs, FieldError{Field: path, Message: "is a secret, and this file is neither encrypted " +
				"nor hidden; write that part to /etc/netplan with the user data instead"})
		}
	})
	return errs
}

// Netplan returns the content of a netplan file, or of cloud-init's network-config, in which
// muster's defaults are explicit. It is JSON, which both read as YAML.
func (f *NetworkFile) Netplan() []byte {
	var network any
	_ = json.Unmarshal(f.WithDefaults().encode(), &network) // what was just encoded always decodes
	text, _ := json.MarshalIndent(f.restore(map[string]any{"network": network}, f.original, ""), "", "  ")
	return append(text, '\n')
}
