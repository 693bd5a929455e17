package jinja

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
)

// keysOf returns the keys of d, sorted if asked.
func keysOf(d *Dict, sortKeys bool) []any {
	if sortKeys {
		return sorted(elements(d), known, false).Elements
	}
	return d.Keys
}

// toJSON writes v as Python's json.dumps does. A nil width puts everything on one line.
func toJSON(v any, c *call, width any, sortKeys bool) string {
	width, sortKeys = c.option("indent", width), truth(c.option("sort_keys", sortKeys))
	var write func(v any, margin string) string
	write = func(v any, margin string) string {
		inner := margin
		if width != nil {
			inner += strings.Repeat(" ", integer(width))
		}
		enclose := func(left string, parts []string, right string) string {
			if width == nil || len(parts) == 0 {
				return left + strings.Join(parts, ", ") + right
			}
			return left + "\n" + inner + strings.Join(parts, ",\n"+inner) + "\n" + margin + right
		}
		switch v := known(v).(type) {
		case string:
			return quoteForJSON(v)
		case *List:
			return enclose("[", mapped(v.Elements, func(element any) string { return write(element, inner) }), "]")
		case *Dict:
			entry := func(key any) string { return quoteForJSON(scalarText(key)) + ": " + write(v.Values[key], inner) }
			return enclose("{", mapped(keysOf(v, sortKeys), entry), "}")
		}
		return scalarText(v)
	}
	return write(v, "")
}

// scalarText is like text, with the words that JSON and YAML have for null and the booleans.
func scalarText(v any) string {
	switch v := v.(type) {
	case nil:
		return "null"
	case bool:
		return strconv.FormatBool(v)
	}
	return text(v)
}

func quoteForJSON(s string) string {
	out := new(strings.Builder)
	for _, unit := range utf16.Encode([]rune(s)) {
		c := rune(unit)
		switch {
		case strings.ContainsRune("\"\\\b\f\n\r\t", c):
			quoted := strconv.Quote(string(c))
			out.WriteString(quoted[1 : len(quoted)-1])
		case c < ' ' || c > '~':
			fmt.Fprintf(out, `\u%04x`, c)
		default:
			out.WriteRune(c)
		}
	}
	return `"` + out.String() + `"`
}

// A yamlWriter writes block style as PyYAML does. Go's encoders indent and quote differently, and
// roles depend on the layout when they indent the result into a larger document.
type yamlWriter struct {
	strings.Builder
	step, width int
	sortKeys    bool
}

func toYAML(v any, c *call) any {
	w := yamlWriter{step: integer(c.optional("indent", 4)), width: integer(c.option("width", 80)), sortKeys: truth(c.option("sort_keys", true))}
	if w.step < 2 || w.step > 9 {
		w.step = 2
	}
	w.write(v, 0)
	return w.String() + "\n"
}

func (w *yamlWriter) column() int {
	return len([]rune(w.String()[strings.LastIndexByte(w.String(), '\n')+1:]))
}

// moveTo continues at the given column, on this line if it has only dashes so far.
func (w *yamlWriter) moveTo(column int) {
	line := w.String()[strings.LastIndexByte(w.String(), '\n')+1:]
	if strings.Trim(line, " -") != "" || len(line) > column {
		w.WriteString("\n")
	}
	w.WriteString(strings.Repeat(" ", column-w.column()))
}

// write writes a value whose further lines start at the column margin.
func (w *yamlWriter) write(v any, margin int) {
	list, isList := known(v).(*List)
	entries, isDict := v.(*Dict)
	switch {
	case isList && len(list.Elements) > 0:
		for _, element := range list.Elements {
			w.moveTo(margin)
			w.WriteString("-")
			w.write(element, margin+w.step)
		}
	case isDict && len(entries.Keys) > 0:
		for _, key := range keysOf(entries, w.sortKeys) {
			w.moveTo(margin)
			w.WriteString(yamlScalar(key) + ":")
			if nested, isList := entries.Values[key].(*List); isList && len(nested.Elements) > 0 {
				w.write(nested, margin) // a list is not indented below its key
			} else {
				w.write(entries.Values[key], margin+w.step)
			}
		}
	default:
		if w.Len() > 0 {
			w.WriteString(" ")
		}
		w.writeFolded(yamlScalar(v), max(margin, w.step))
	}
}

// writeFolded writes a scalar, and breaks it at a single space once the line is too long.
func (w *yamlWriter) writeFolded(scalar string, margin int) {
	indentation, isQuoted := strings.Repeat(" ", margin), scalar[0] == '"' || scalar[0] == '\''
	for i, c := range scalar {
		isInside := !isQuoted || 1 < i && i < len(scalar)-2
		isFirstSpace := c == ' ' && scalar[i-1] != ' '
		canBreak := isFirstSpace && isInside && w.column() > w.width
		switch {
		case canBreak && scalar[i+1] != ' ':
			w.WriteString("\n" + indentation)
		case canBreak && scalar[0] == '"':
			w.WriteString("\n" + indentation + `\`) // the backslash protects the next space
		case c == '\n' && scalar[i+1] != '\n':
			w.WriteString("\n\n" + indentation) // a single break would be read as a space
		default:
			w.WriteRune(c)
		}
	}
}

var (
	// yamlOtherType matches text that YAML 1.1 would read as null, a boolean, a number or a date.
	yamlOtherType = regexp.MustCompile(`^(?:|~|null|Null|NULL|=|<<|` +
		`yes|Yes|YES|no|No|NO|true|True|TRUE|false|False|FALSE|on|On|ON|off|Off|OFF|` +
		`[-+]?(?:0b[01_]+|0x[\da-fA-F_]+|0[0-7_]*|[1-9][\d_]*(?::[0-5]?\d)*|\d[\d_]*(?::[0-5]?\d)*\.[\d_]*(?:[eE][-+]\d+)?|\.(?:inf|Inf|INF))|` +
		`\.\d[\d_]*(?:[eE][-+]\d+)?|\.(?:nan|NaN|NAN)|\d{4}-\d\d-\d\d|\d{4}-\d\d?-\d\d?[Tt ]+\d\d?:\d\d:\d\d.*)$`)
	// yamlIndicator matches text in which YAML would find syntax.
	yamlIndicator = regexp.MustCompile("^(?:[#,\\[\\]{}&*!|>'\"%@` ]|[-?]( |$)|---|\\.\\.\\.)|:( |$)| #| $|\n")
)

func yamlScalar(v any) string {
	s, isText := known(v).(string)
	if !isText {
		return scalarText(v)
	}
	isUnprintable := func(c rune) bool { return c != '\n' && !unicode.IsPrint(c) }
	if strings.ContainsFunc(s, isUnprintable) || strings.Contains(s, " \n") || strings.Contains(s, "\n ") {
		return strconv.Quote(s)
	}
	if yamlOtherType.MatchString(s) || yamlIndicator.MatchString(s) {
		return "'" + strings.ReplaceAll(s, "'", "''") + "'"
	}
	return s
}
