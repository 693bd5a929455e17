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

// unsupportedLinkKeys are the netplan keys that muster supports on no type of interface.
const unsupportedLinkKeys = `activation-mode critical hairpin ignore-carrier ipv6-address-generation ipv6-address-token
	ipv6-mtu neigh-suppress networkmanager openvswitch optional-addresses port-mac-learning ra-overrides renderer `

// unsupportedKeys lists, for each Go type of a network resource, the keys that netplan 1.2 accepts
// there but that the type has no field for. Any other unknown key is taken for a typo.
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

// unsupportedForm matches "PATH: JSON-TYPE" for the two values that netplan accepts in a form that
// muster does not: an address written as an object with options, and match.driver written as a list.
var unsupportedForm = regexp.MustCompile(
	`(^|\.)(ethernets|bonds|vlans|bridges)\..+\.(addresses\[\d+\]: object|match\.driver: array)$`)

// unsupportedReason returns an error message if the decoder rejected something that is valid
// netplan. It returns "" for any other decoding error.
func unsupportedReason(flaw *strictjson.Error) string {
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

// A NetworkFile is a netplan file for cloud-init. It can use more features of netplan than a network
// resource can, because netplan itself reads the file, not the agent.
type NetworkFile struct {
	// Network is the part that muster understands.
	*Network
	// Unchecked lists the valid netplan keys in the file that Network has no field for. muster does
	// not validate their values, and the method Netplan writes them out unchanged.
	Unchecked []FieldError
	// Unsupported lists the values in Network that netplan accepts and a network resource does not.
	Unsupported []FieldError

	original    map[string]any  // the whole file, always below the top-level key "network"
	isUnchecked map[string]bool // the set of keys that Unchecked lists, by their full paths
}

// maxUnchecked limits the length of NetworkFile.Unchecked, and so the work of ParseNetwork.
const maxUnchecked = 2000

// ParseNetwork decodes and validates a netplan file or cloud-init's network-config, with or
// without the top-level key "network". The error is a *DocumentError.
func ParseNetwork(source string, text []byte) (*NetworkFile, error) {
	original, err := readNetworkObject(text)
	if err != nil {
		return nil, Locate(source, text, []FieldError{ReadError(err)})
	}

	// If the file lacks the top-level key "network", add it. The paths in errors must match the file
	// as it was written, so locate removes the added key from them again.
	_, hasNetworkKey := original["network"]
	if !hasNetworkKey {
		original = map[string]any{"network": original}
	}
	locate := func(errs []FieldError) *DocumentError {
		if !hasNetworkKey {
			for i := range errs {
				errs[i].Field = strings.TrimPrefix(errs[i].Field, "network.")
			}
		}
		return Locate(source, text, errs)
	}

	f := &NetworkFile{original: original, isUnchecked: map[string]bool{}}
	errs := f.decode()
	if f.Version == 1 {
		errs = nil // version 1 has different fields; f.check below reports the wrong version instead
	}
	var invalid []FieldError
	appendTo := func(list *[]FieldError) reportFunc {
		return func(field, format string, args ...any) {
			*list = append(*list, FieldError{Field: "network." + field, Message: fmt.Sprintf(format, args...)})
		}
	}
	f.check(checker{appendTo(&invalid), appendTo(&f.Unsupported)}, f.otherInterfaces())
	errs = append(Combine(errs, invalid), f.checkNoSecrets()...)
	if len(errs) > 0 {
		return nil, locate(errs)
	}
	if len(f.Unchecked)+len(f.Unsupported) > 0 {
		f.Unchecked, f.Unsupported = locate(f.Unchecked).Errors, locate(f.Unsupported).Errors
	}
	return f, nil
}

// readNetworkObject decodes a YAML or JSON object into maps and slices. Numbers keep their text.
func readNetworkObject(text []byte) (object map[string]any, err error) {
	body, err := ToJSON(text)
	if errors.Is(err, ErrNotObject) {
		return nil, errors.New("not a network configuration in netplan version 2 form")
	}
	if err != nil {
		return nil, err
	}
	if err := strictjson.Unmarshal(body, new(map[string]json.RawMessage)); err != nil {
		return nil, err
	}
	in := json.NewDecoder(bytes.NewReader(body))
	in.UseNumber()
	_ = in.Decode(&object) // strictjson has just accepted the text as an object
	return object, nil
}

// decode sets f.Network and f.Unchecked, and returns the decoding errors that netplan would report
// too. A valid netplan key that Network has no field for is not an error, and goes to f.Unchecked.
// The decoder reports only a limited number of errors at a time, so decode removes the keys found
// so far and decodes again, until it finds no new key.
func (f *NetworkFile) decode() (errs []FieldError) {
	for {
		var file struct {
			Network Network `json:"network"`
		}
		text, _ := json.Marshal(f.withoutUnchecked(f.original, "")) // cannot fail for a value decoded from JSON
		flaws := strictjson.NewReader(text, strictjson.Options{}).Decode(&file)
		f.Network = &file.Network
		countBefore := len(f.isUnchecked)
		for _, flaw := range flaws {
			if unsupportedReason(flaw) != "" && !f.isUnchecked[flaw.Field] && len(f.isUnchecked) < maxUnchecked {
				f.isUnchecked[flaw.Field] = true
				f.Unchecked = append(f.Unchecked, describeFlaw(flaw))
			}
		}
		if len(f.isUnchecked) == countBefore {
			return appendFlaws(nil, "", "", flaws)
		}
	}
}

// withoutUnchecked returns a copy of value, which is at the given path in the file, without the
// keys listed in f.Unchecked. An address with options and a list of drivers are not dropped, but
// reduced to one string, which Network can decode.
func (f *NetworkFile) withoutUnchecked(value any, path string) any {
	switch value := value.(type) {
	case map[string]any:
		if f.isUnchecked[path] && len(value) > 0 {
			// An address with options is an object whose key is the address.
			return slices.Min(slices.Collect(maps.Keys(value)))
		}
		kept := map[string]any{}
		for key, child := range value {
			if childPath := strictjson.Join(path, key); !f.isUnchecked[childPath] || key == "driver" {
				kept[key] = f.withoutUnchecked(child, childPath)
			}
		}
		return kept
	case []any:
		if f.isUnchecked[path] && len(value) > 0 {
			return value[0] // the first of a list of drivers
		}
		kept := make([]any, len(value))
		for i, child := range value {
			kept[i] = f.withoutUnchecked(child, fmt.Sprintf("%s[%d]", path, i))
		}
		return kept
	}
	return value
}

// restoreUnchecked undoes withoutUnchecked. It copies the keys listed in f.Unchecked from its
// second argument to its first, and returns the result. Both arguments are decoded JSON
// values at the given path in the file.
func (f *NetworkFile) restoreUnchecked(into, original any, path string) any {
	if f.isUnchecked[path] {
		return original
	}
	switch into := into.(type) {
	case map[string]any:
		from, _ := original.(map[string]any)
		for key, child := range from {
			childPath := strictjson.Join(path, key)
			if into[key] == nil {
				key = strings.ToLower(key) // the decoder accepts fields in any case
			}
			if into[key] != nil || f.isUnchecked[childPath] {
				into[key] = f.restoreUnchecked(into[key], child, childPath)
			}
		}
	case []any:
		from, _ := original.([]any)
		for i := range min(len(from), len(into)) {
			into[i] = f.restoreUnchecked(into[i], from[i], fmt.Sprintf("%s[%d]", path, i))
		}
	}
	return into
}

// eachUnchecked calls visit for the value of each key listed in f.Unchecked, and for every value
// nested in those values. For an element of a list, visit receives the key of the list.
func (f *NetworkFile) eachUnchecked(visit func(path, key string, value any)) {
	var walk func(path, key string, value any, inUnchecked bool)
	walk = func(path, key string, value any, inUnchecked bool) {
		inUnchecked = inUnchecked || f.isUnchecked[path]
		if inUnchecked {
			visit(path, key, value)
		}
		switch value := value.(type) {
		case map[string]any:
			for _, key := range slices.Sorted(maps.Keys(value)) {
				walk(strictjson.Join(path, key), key, value[key], inUnchecked)
			}
		case []any:
			for i, child := range value {
				walk(fmt.Sprintf("%s[%d]", path, i), key, child, inUnchecked)
			}
		}
	}
	walk("", "", f.original, false)
}

// otherInterfaces returns the IDs of the interfaces that the file defines but f.Network lacks, such as
// tunnels and Open vSwitch ports. A bridge or a VLAN may be built on them.
func (f *NetworkFile) otherInterfaces() (ids []string) {
	f.eachUnchecked(func(path, key string, value any) {
		if section, ok := value.(map[string]any); ok && path == "network."+key {
			ids = slices.AppendSeq(ids, maps.Keys(section))
		} else if port, ok := value.(string); ok && key == "ports" {
			ids = append(ids, port)
		}
	})
	return ids
}

var (
	secretKey    = regexp.MustCompile(`(^|[.-])(password|psk|pin)$`)
	wireGuardKey = regexp.MustCompile(`^[A-Za-z0-9+/]{43}=$`)
)

// checkNoSecrets returns an error for each password and private key in the file. The file becomes
// part of a setup plan, where it is neither encrypted nor hidden.
func (f *NetworkFile) checkNoSecrets() (errs []FieldError) {
	f.eachUnchecked(func(path, key string, value any) {
		text, _ := value.(string)
		isPrivateKey := key != "public" && wireGuardKey.MatchString(text)
		if secretKey.MatchString(key) || isPrivateKey {
			errs = append(errs, FieldError{Field: path, Message: "is a secret, and this file is neither encrypted " +
				"nor hidden; write that part to /etc/netplan with the user data instead"})
		}
	})
	return errs
}

// Netplan returns the content of a netplan file, or of cloud-init's network-config, in which
// muster's defaults are explicit. The content is JSON, which netplan and cloud-init accept as YAML.
func (f *NetworkFile) Netplan() []byte {
	var network any
	_ = json.Unmarshal(f.WithDefaults().encode(), &network) // what was just encoded always decodes
	file := f.restoreUnchecked(map[string]any{"network": network}, f.original, "")
	text, _ := json.MarshalIndent(file, "", "  ")
	return append(text, '\n')
}
