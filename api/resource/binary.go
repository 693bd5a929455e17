package resource

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// encoding/json silently replaces anything that is not Unicode text with U+FFFD. The
// functions in this file run first, so that input is either kept exactly or refused.

// EncodeBinary prepares a decoded YAML document for conversion to JSON. It moves a file's
// !!binary content to content_base64, and returns an error for binary data anywhere else.
func EncodeBinary(document any) error { return encodeBinary(document, "") }

func encodeBinary(v any, field string) error {
	switch v := v.(type) {
	case string:
		if !utf8.ValidString(v) {
			return fmt.Errorf("%s: must be UTF-8 text; !!binary data is allowed only as the content of a file", strings.TrimPrefix(field, "."))
		}
	case []any:
		for i, element := range v {
			if err := encodeBinary(element, fmt.Sprintf("%s[%d]", field, i)); err != nil {
				return err
			}
		}
	case map[string]any:
		content, _ := v["content"].(string)
		if strings.HasSuffix(field, "].file") && !IsText(content) && v["content_base64"] == nil {
			v["content_base64"] = base64.StdEncoding.EncodeToString([]byte(content))
			delete(v, "content")
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			if err := errors.Join(encodeBinary(key, field), encodeBinary(v[key], field+"."+key)); err != nil {
				return err
			}
		}
	}
	return nil
}

// IsText reports whether content is UTF-8 without NUL bytes.
func IsText(content string) bool {
	return utf8.ValidString(content) && !strings.Contains(content, "\x00")
}

// CheckUnicode returns an error if JSON text contains invalid UTF-8 or half of a
// surrogate pair.
func CheckUnicode(text []byte) error {
	const advice = "use content_base64 for a binary file"
	if !utf8.Valid(text) {
		return errors.New("must be UTF-8; " + advice)
	}
	for {
		i := bytes.IndexByte(text, '\\')
		if i < 0 || i == len(text)-1 {
			return nil
		}
		text = text[i:]
		switch r := escapedRune(text); {
		case !utf16.IsSurrogate(r):
			text = text[2:]
		case utf16.DecodeRune(r, escapedRune(text[6:])) == unicode.ReplacementChar:
			return errors.New(`contains a \u escape that is half of a surrogate pair; ` + advice)
		default:
			text = text[12:]
		}
	}
}

// escapedRune returns the value of the \uXXXX escape that text starts with, or 0.
func escapedRune(text []byte) rune {
	if len(text) < 6 || text[0] != '\\' || text[1] != 'u' {
		return 0
	}
	n, _ := strconv.ParseUint(string(text[2:6]), 16, 16)
	return rune(n)
}

// decodeBase64 ignores white space, so that long values can be wrapped.
func decodeBase64(text string) (string, error) {
	content, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(text), ""))
	return string(content), err
}
