package resource

import (
	"cmp"
	"encoding/json"
	"strconv"
	"strings"
	"time"

	"muster.internal/api/strictjson"
)

// The types in this file accept a value with or without quotes, such as 1500 or "1500", because
// netplan does.

// A Flag is a boolean that also accepts the YAML 1.1 words that are common in netplan files.
type Flag bool

// UnmarshalJSON implements json.Unmarshaler.
func (f *Flag) UnmarshalJSON(text []byte) error {
	switch strings.ToLower(string(text)) {
	case `"true"`, `"yes"`, `"y"`, `"on"`:
		text = []byte("true")
	case `"false"`, `"no"`, `"n"`, `"off"`:
		text = []byte("false")
	}
	return json.Unmarshal(text, (*bool)(f))
}

// A Number is an integer that may be quoted.
type Number int

// UnmarshalJSON implements json.Unmarshaler.
func (n *Number) UnmarshalJSON(text []byte) error {
	if number := strings.Trim(string(text), `"`); number != "" && consistsOf(number, digits) {
		text = []byte(cmp.Or(strings.TrimLeft(number, "0"), "0")) // JSON allows no leading zeros
	}
	return json.Unmarshal(text, (*int)(n))
}

// Milliseconds is a Number that may also be written with a unit, as in "1s".
type Milliseconds int

// UnmarshalJSON implements json.Unmarshaler.
func (m *Milliseconds) UnmarshalJSON(text []byte) error {
	return unmarshalInterval(text, time.Millisecond, "milliseconds", (*Number)(m))
}

// Seconds is a Number that may also be written with a unit, as in "4s".
type Seconds int

// UnmarshalJSON implements json.Unmarshaler.
func (s *Seconds) UnmarshalJSON(text []byte) error {
	return unmarshalInterval(text, time.Second, "seconds", (*Number)(s))
}

// unmarshalInterval decodes a time interval as a count of the given unit. The text is either that
// count, or a duration such as "1s" that is a whole multiple of the unit.
func unmarshalInterval(text []byte, unit time.Duration, unitName string, into *Number) error {
	if into.UnmarshalJSON(text) == nil {
		return nil
	}
	errInvalid := &strictjson.Error{Flaw: strictjson.WrongType, Message: "must be a whole number of " + unitName}
	d, err := time.ParseDuration(strings.Trim(string(text), `"`))
	if err != nil {
		return errInvalid
	}
	if d%unit != 0 {
		return errInvalid
	}
	*into = Number(d / unit)
	return nil
}

// A DomainUse says how the domain name in a DHCP lease is used. "true" makes it a search domain,
// "route" only sends queries for that domain to the lease's name servers, and "false" ignores it.
type DomainUse string

// UnmarshalJSON accepts a Flag or a string.
func (u *DomainUse) UnmarshalJSON(text []byte) error {
	var f *Flag
	if json.Unmarshal(text, &f) == nil && f != nil {
		*u = DomainUse(strconv.FormatBool(bool(*f)))
		return nil
	}
	return json.Unmarshal(text, (*string)(u))
}
