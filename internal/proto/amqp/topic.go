package amqp

import "strings"

// Match reports whether a routing key matches a topic pattern (section 3.1.3.3). Words
// are separated by dots; * matches exactly one word and # matches any number. The
// running time is at most proportional to the product of the two lengths.
func Match(pattern, key string) bool {
	patternWords, keyWords := strings.Split(pattern, "."), strings.Split(key, ".")
	if key == "" {
		keyWords = nil // an empty key has no words, so it matches "#" but not "*"
	}
	if pattern == "" {
		patternWords = nil
	}
	p, k := 0, 0   // the next word of the pattern, and of the key
	lastHash := -1 // the position of the latest # in the pattern
	afterHash := 0 // the first word of the key that this # has not consumed
	for k < len(keyWords) {
		hasWord := p < len(patternWords)
		switch {
		case hasWord && patternWords[p] == "#":
			lastHash, afterHash = p, k
			p++
		case hasWord && (patternWords[p] == "*" || patternWords[p] == keyWords[k]):
			p++
			k++
		case lastHash >= 0: // backtrack, and let the # consume one more word
			afterHash++
			p, k = lastHash+1, afterHash
		default:
			return false
		}
	}
	for p < len(patternWords) && patternWords[p] == "#" {
		p++
	}
	return p == len(patternWords)
}
