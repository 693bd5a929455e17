package boot

import (
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/tftp"
)

const (
	maxQuirkList  = 32  // entries in each list of a quirk
	maxQuirkValue = 512 // bytes in a description, pattern or encoded value
	// maxSetOptions limits the bytes of all DHCP options that quirks set. It keeps every reply
	// within one Ethernet frame, whichever quirks match.
	maxSetOptions = 512
)

// CheckQuirks validates the quirks of a boot policy. The error is an api.Problem that
// names the field.
func CheckQuirks(list []api.FirmwareQuirk) error {
	if len(list) > api.MaxQuirks {
		return api.Invalid("quirks", "a boot policy may have at most %d quirks; one quirk can list several MAC prefixes", api.MaxQuirks)
	}
	// A reply has each option at most once, so only the longest encoding of each code counts.
	longest := map[byte]int{}
	total := 0
	for i, f := range list {
		at := fmt.Sprintf("quirks[%d].", i)
		sameName := func(o api.FirmwareQuirk) bool { return o.Name == f.Name }
		k, err := parseQuirk(f)
		switch {
		case err != nil:
			return api.Invalid(at+err.field, "%s", err.message)
		case slices.ContainsFunc(list[:i], sameName):
			return api.Invalid(at+"name", "there are two quirks named %s", f.Name)
		case !k.hasEffect() && !slices.ContainsFunc(builtinQuirks, sameName):
			return api.Invalid(at+"effect", "quirk %s has no effect; only a quirk that turns off a built-in one may have none", f.Name)
		}
		for _, o := range k.edits {
			size := 2 + len(o.Value) // the code and the length take a byte each
			if o.Value != nil && size > longest[o.Code] {
				total += size - longest[o.Code]
				longest[o.Code] = size
			}
		}
		if total > maxSetOptions {
			return api.Invalid(at+"effect.set_options", "the options that quirks set may add at most %d bytes to a reply", maxSetOptions)
		}
	}
	return nil
}

// A quirkFault is an invalid field of a quirk.
type quirkFault struct{ field, message string }

func faultf(field, format string, args ...any) *quirkFault {
	return &quirkFault{field, fmt.Sprintf(format, args...)}
}

// parseQuirk validates f and converts it to the form that is applied to requests.
func parseQuirk(f api.FirmwareQuirk) (quirk, *quirkFault) {
	k := quirk{FirmwareQuirk: f}
	if !api.ValidStamp(f.Name) {
		return k, faultf("name", "a name must be 1 to 64 letters, digits, dots, hyphens or underscores")
	}
	if len(f.Description) > maxQuirkValue || !api.Printable(f.Description) {
		return k, faultf("description", "a description must be one printable line of at most %d bytes", maxQuirkValue)
	}
	if err := k.parseMatch(); err != nil {
		return k, faultf("match."+err.field, "%s", err.message)
	}
	if err := k.parseEffect(); err != nil {
		return k, faultf("effect."+err.field, "%s", err.message)
	}
	return k, nil
}

// parseMACPrefix parses one to six bytes in the form 52:54:00. It refuses a multicast prefix, which
// no NIC has.
func parseMACPrefix(s string) (prefix []byte, ok bool) {
	prefix, err := hex.DecodeString(strings.ReplaceAll(s, ":", ""))
	if err != nil {
		return nil, false
	}
	if len(prefix) == 0 || len(prefix) > 6 {
		return nil, false
	}
	isMulticast := prefix[0]&1 != 0
	canonical := strings.ReplaceAll(fmt.Sprintf("% x", prefix), " ", ":")
	// Comparing with the canonical form rejects colons that are missing or misplaced.
	return prefix, !isMulticast && strings.EqualFold(s, canonical)
}

// parseMatch validates k.Match, and sets the fields of k that hold its parsed form.
func (k *quirk) parseMatch() *quirkFault {
	m := &k.Match
	for _, list := range []struct {
		field   string
		entries int
	}{{"mac_prefixes", len(m.MACPrefixes)}, {"architectures", len(m.Architectures)}, {"clients", len(m.Clients)}, {"options", len(m.Options)}} {
		if list.entries > maxQuirkList {
			return faultf(list.field, "the list may have at most %d entries", maxQuirkList)
		}
	}
	for _, s := range m.MACPrefixes {
		prefix, ok := parseMACPrefix(s)
		if !ok {
			return faultf("mac_prefixes", "%.20q is not the start of a NIC's address, like 52:54:00", s)
		}
		k.macPrefixes = append(k.macPrefixes, prefix)
	}
	for _, a := range m.Architectures {
		if a < unknownArch || a > 0xffff {
			return faultf("architectures", "%d is not a value of option 93 (0 to 65535), or -1 for a missing or unknown one", a)
		}
	}
	for _, c := range m.Clients {
		if !slices.Contains(api.BootClients, c) {
			return faultf("clients", "%.40q is not one of %s", c, api.JoinList(api.BootClients))
		}
	}
	k.traits = traitsOf(m)
	if m.VendorClass != "" {
		p, err := parsePattern(m.VendorClass)
		if err != nil {
			return faultf("vendor_class", "%v", err)
		}
		k.options = append(k.options, optionPattern{dhcp.OptClassID, p})
	}
	if m.UserClass != "" {
		var err error
		if k.userClass, err = parsePattern(m.UserClass); err != nil {
			return faultf("user_class", "%v", err)
		}
	}
	for _, o := range m.Options {
		p, err := parsePattern(o.Value)
		if err != nil {
			return faultf("options", "option %d: %v", o.Code, err)
		}
		if err := checkOptionCode(o.Code); err != nil {
			return faultf("options", "option %d: %v", o.Code, err)
		}
		k.options = append(k.options, optionPattern{byte(o.Code), p})
	}
	return nil
}

// parseEffect validates k.Effect, and sets k.edits.
func (k *quirk) parseEffect() *quirkFault {
	e := &k.Effect
	kinds := slices.DeleteFunc(slices.Clone(api.BootClients), func(c api.BootClient) bool { return c == api.ClientLimitedIPXE })
	switch a := e.TreatAsArch; {
	case e.TreatAs != "" && !slices.Contains(kinds, e.TreatAs):
		return faultf("treat_as", "%.40q is not one of %s", e.TreatAs, api.JoinList(kinds))
	case a != nil && !isKnownArch(*a):
		return faultf("treat_as_arch", "%d is not a known architecture; use 0 for BIOS, 7 for UEFI x64 or 11 for UEFI arm64", *a)
	case e.Loader != "" && (!api.ValidStamp(e.Loader) || strings.HasSuffix(e.Loader, ".ipxe")):
		return faultf("loader", "%.70q is not the name of a boot loader in the booter's iPXE directory; "+
			"use at most 64 letters, digits, dots, hyphens or underscores, and no script", e.Loader)
	case e.TFTPMaxBlkSize != 0 && (e.TFTPMaxBlkSize < tftp.DefaultBlkSize || e.TFTPMaxBlkSize > tftp.MaxBlkSize):
		return faultf("tftp_max_blksize", "a block size limit must be from %d to %d bytes", tftp.DefaultBlkSize, tftp.MaxBlkSize)
	case e.TFTPMaxWindowSize < 0 || e.TFTPMaxWindowSize > tftp.MaxWindow:
		return faultf("tftp_max_windowsize", "a window limit must be from 1 to %d blocks", tftp.MaxWindow)
	}
	for _, code := range e.DropOptions {
		if err := k.addEdit(code, nil); err != nil {
			return faultf("drop_options", "cannot drop option %d: %v", code, err)
		}
	}
	for _, o := range e.SetOptions {
		p, err := parsePattern(o.Value)
		switch {
		case err != nil:
		case len(p) > 1:
			err = errors.New("a value cannot contain *; write it in hexadecimal")
		case len(p[0]) == 0 || len(p[0]) > 255:
			err = errors.New("a value must have 1 to 255 bytes")
		case o.Code == dhcp.OptTFTPServer || o.Code == dhcp.OptBootFile:
			err = errors.New("it must agree with the reply's header; use the effect loader to choose the boot file")
		default:
			err = k.addEdit(o.Code, p[0])
		}
		if err != nil {
			return faultf("set_options", "cannot set option %d: %v", o.Code, err)
		}
	}
	return nil
}

// protocolOptions are the DHCP options that a quirk cannot change. They include the message type, so
// that no quirk can make a booter send a DHCPNAK.
var protocolOptions = []byte{dhcp.OptSubnetMask, dhcp.OptLeaseTime, dhcp.OptOverload, dhcp.OptMessageType, dhcp.OptServerID, dhcp.OptRelayInfo}

// addEdit makes the quirk set a DHCP option in replies, or drop the option if value is nil.
func (k *quirk) addEdit(code int, value []byte) error {
	if err := checkOptionCode(code); err != nil {
		return err
	}
	if slices.Contains(protocolOptions, byte(code)) {
		return errors.New("DHCP itself depends on it")
	}
	if slices.ContainsFunc(k.edits, func(o dhcp.Option) bool { return o.Code == byte(code) }) {
		return errors.New("the quirk already changes it")
	}
	k.edits = append(k.edits, dhcp.Option{Code: byte(code), Value: value})
	return nil
}

func checkOptionCode(code int) error {
	if code <= dhcp.OptPad || code >= dhcp.OptEnd {
		return errors.New("option codes are 1 to 254")
	}
	return nil
}

// parsePattern parses text, or "hex:" and hexadecimal digits, with * as the wildcard. The result
// lists the literal parts between the wildcards.
func parsePattern(s string) (p pattern, err error) {
	if len(s) > maxQuirkValue || !api.Printable(s) {
		return nil, fmt.Errorf("a value must be at most %d printable bytes; write other bytes in hexadecimal", maxQuirkValue)
	}
	rest, isHex := strings.CutPrefix(s, "hex:")
	for part := range strings.SplitSeq(rest, "*") {
		literal := []byte(part)
		if isHex {
			if literal, err = hex.DecodeString(strings.ReplaceAll(part, ":", "")); err != nil {
				return nil, fmt.Errorf("%.40q needs two hexadecimal digits per byte", s)
			}
		}
		p = append(p, literal)
	}
	return p, nil
}
