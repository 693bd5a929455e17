package inventory

import (
	"cmp"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"muster.internal/api"
)

// DMI holds what a machine's firmware says about it. System, Board and Chassis are the SMBIOS
// structures of those names. Fields that were not reported are empty.
type DMI struct{ System, Board, Chassis Nameplate }

// A Nameplate names a machine, or one of its parts.
type Nameplate struct{ Vendor, Product, Serial string }

// Identify decides a machine's vendor, product and serial number. An unknown value is empty.
//
// Where d.System holds only placeholders, it uses the values in d.Board. It never uses the serial number
// of the chassis, because blades share that, and firmware does not say reliably that a machine is a blade.
func Identify(d DMI) Nameplate {
	system, board := d.System.withoutPlaceholders(), d.Board.withoutPlaceholders()
	if system.Product == "" && board.Product != "" {
		system.Vendor, system.Product = cmp.Or(board.Vendor, system.Vendor), board.Product
	}
	system.Vendor = cmp.Or(system.Vendor, board.Vendor, RealName(d.Chassis.Vendor))
	system.Serial = cmp.Or(system.Serial, board.Serial)
	return system
}

func (n Nameplate) withoutPlaceholders() Nameplate {
	return Nameplate{RealName(n.Vendor), RealName(n.Product), RealSerial(n.Serial)}
}

// ModelKey returns a text that is equal for machines of one model, or "" if the model is unknown.
func ModelKey(vendor, product string) string {
	product = RealName(product)
	if product == "" {
		return ""
	}
	return VendorKey(vendor) + " " + strings.ToLower(product)
}

var (
	// companyWords are dropped from the end of a vendor's name.
	companyWords = []string{
		"inc", "corp", "corporation", "co", "ltd", "limited", "llc", "gmbh", "company",
		"computer", "computers", "technology", "technologies", "systems", "international",
	}
	vendorAliases = map[string]string{
		"hp": "hpe", "hewlettpackard": "hpe", "hewlettpackardenterprise": "hpe", "dellemc": "dell", "asustek": "asus",
		"gigacomputing": "gigabyte", "microstar": "msi", "quantacloud": "quanta", "qct": "quanta",
	}
)

// VendorKey returns a text that is equal for the spellings of a vendor's name, which change with firmware updates.
func VendorKey(vendor string) string {
	words := splitWords(RealName(vendor))
	for len(words) > 1 && slices.Contains(companyWords, words[len(words)-1]) {
		words = words[:len(words)-1]
	}
	key := strings.Join(words, "")
	return cmp.Or(vendorAliases[key], key)
}

// genericName matches the names that stand for no particular vendor or product, after fold has reduced
// them to lowercase letters and digits.
var genericName = regexp.MustCompile(`^(superserver|server|allseries|generic|nodimm|badindex|` +
	`(type\d)?(system|board|baseboard|chassis)?(manufacturer?|vendor|product)(name)?\d?)$`)

// RealName returns the name of a vendor or product with whitespace normalized, or "" if it is a placeholder.
func RealName(name string) string {
	if folded := fold(name); isPlaceholder(folded) || genericName.MatchString(folded) {
		return ""
	}
	return strings.Join(strings.Fields(name), " ")
}

// templateText matches the many variants of the default values that vendors leave in their firmware,
// such as "To Be Filled By O.E.M.", after fold has reduced them to lowercase letters and digits.
var templateText = regexp.MustCompile(`^$|^tobefilled|^defaultstring|serialnumber$|^(system|board|chassis)serial$|` +
	`^(sys|mb|[sbc]sn)?0?1234567890|^0123456789`)

// placeholders holds the texts that firmware is known to report in place of a serial number, reduced by
// fold. Firmware uses the same texts in other fields too.
var placeholders = func() map[string]bool {
	all := map[string]bool{}
	for value := range builtin.values[api.SharedSerial] {
		all[fold(value)] = true
	}
	return all
}()

func isPlaceholder(folded string) bool {
	return placeholders[folded] || templateText.MatchString(folded)
}

// fold reduces s to its letters and digits, in lowercase.
func fold(s string) string { return strings.Join(splitWords(s), "") }

func splitWords(s string) []string {
	return strings.FieldsFunc(strings.ToLower(s), func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsDigit(r) })
}
