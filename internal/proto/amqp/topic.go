package amqp

import "strings"

// Match reports whether a routing key matches a topic pattern (section 3.1.3.3). Words
// are separated by dots; * matches exactly one word and # matches any number. The
// running time is at most proportional to the product of the two lengths.
func Match(pattern, key string) bool {
	p, k := strings.Split(pattern, "."), strings.Split(key, ".")
	if key == "" {
		k = nil // an empty key has no words, so it matches "#" but not "*"
	}
	if pattern == "" {
		p = nil
	}
	star, mark := -1, 0 // position of the last #, and how much of the key it has consumed
	i, j := 0, 0
	for j < len(k) {
		switch {
		case i < len(p) && p[i] == "#":
			star, mark = i, j
			i++
		case i < len(p) && (p[i] == "*" || p[i] == k[j]):
			i++
			j++
		case star >= 0:
			mark++
			i, j = star+1, mark
		default:
			return false
		}
	}
	for i < len(p) && p[i] == "#" {
		i++
	}
	return i == len(p)
}
