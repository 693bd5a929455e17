package jinja

import (
	"crypto/sha256"
	"crypto/sha512"
	"fmt"
	"math/big"
	"math/bits"
	"regexp"

	"github.com/go-crypt/x/bcrypt"
	"github.com/go-crypt/x/crypt"
)

var saltPattern = regexp.MustCompile(`^[./0-9A-Za-z]+$`)

// passwordHash returns a hash in the format of crypt(3), with the default rounds of the C library.
func passwordHash(password string, c *call) any {
	algorithm, givenSalt, givenRounds := text(c.optional("hashtype", "sha512")), c.optional("salt", nil), c.option("rounds", nil)
	if givenSalt == nil {
		fail("password_hash needs a salt, as in password_hash('sha512', 'SALT'), or the module would change each time it is read")
	}
	salt := text(givenSalt)
	if !saltPattern.MatchString(salt) {
		fail("the salt of password_hash can have only letters, digits, dots and slashes")
	}

	switch algorithm {
	case "sha256", "sha512":
		prefix, newHash, rounds := "$5$", sha256.New, 5000
		if algorithm == "sha512" {
			prefix, newHash = "$6$", sha512.New
		}
		if givenRounds != nil {
			rounds = integer(givenRounds)
			prefix += fmt.Sprintf("rounds=%d$", rounds)
		}
		if len(salt) > 16 || rounds < 1000 {
			fail("password_hash with %s takes a salt of up to 16 characters, and at least 1000 rounds", algorithm)
		}
		return prefix + salt + "$" + string(crypt.KeySHACrypt(newHash, []byte(password), []byte(salt), rounds))
	case "bcrypt", "blowfish":
		cost := 12
		if givenRounds != nil {
			cost = integer(givenRounds)
		}
		if len(salt) != 22 {
			fail("password_hash with bcrypt takes a salt of 22 characters")
		}
		rawSalt, _ := bcrypt.Base64Decode([]byte(salt)) // saltPattern is its alphabet
		hash, err := bcrypt.GenerateFromPasswordSalt([]byte(password), rawSalt, cost)
		if err != nil {
			fail("password_hash: %v", err)
		}
		return "$2b" + string(hash[len("$2a"):])
	}
	fail("password_hash supports sha512, sha256 and bcrypt, not %s", algorithm)
	return nil
}

// shuffle returns the order that Python's random.Random(seed).shuffle gives, so a file that Ansible wrote stays the same.
func shuffle(v any, c *call) any {
	seed := c.optional("seed", nil)
	if !truth(seed) {
		fail("shuffle needs a seed, as in shuffle(seed='web'), or the module would change each time it is read")
	}
	key := new(big.Int)
	if s, isText := seed.(string); isText {
		sum := sha512.Sum512([]byte(s))
		key.SetBytes(append([]byte(s), sum[:]...))
	} else {
		key.Abs(big.NewInt(int64(integer(seed))))
	}

	generator, all := newTwister(key), elements(v)
	for i := len(all) - 1; i > 0; i-- {
		j := i + 1
		for j > i {
			j = int(generator.next() >> (32 - bits.Len(uint(i+1))))
		}
		all[i], all[j] = all[j], all[i]
	}
	return listOf(all)
}

// A twister is the generator MT19937 of Matsumoto and Nishimura (1998), which Python uses.
type twister struct {
	state [624]uint32
	index int
}

// newTwister seeds a generator with the 32-bit words of key, by the authors' procedure of 2002.
func newTwister(key *big.Int) *twister {
	t := &twister{state: [624]uint32{19650218}}
	scrambled := func(i int) uint32 { return t.state[i-1] ^ t.state[i-1]>>30 }
	for i := 1; i < len(t.state); i++ {
		t.state[i] = 1812433253*scrambled(i) + uint32(i)
	}

	i := 1
	mix := func(factor, addend uint32) {
		t.state[i] = (t.state[i] ^ scrambled(i)*factor) + addend
		i++
		if i == len(t.state) {
			t.state[0], i = t.state[i-1], 1
		}
	}
	words := (key.BitLen() + 31) / 32
	for round := range max(len(t.state), words) {
		j := round % words
		word := new(big.Int).Rsh(key, uint(32*j)).Bits()[0]
		mix(1664525, uint32(word)+uint32(j))
	}
	for range len(t.state) - 1 {
		mix(1566083941, -uint32(i))
	}
	t.state[0] = 1 << 31
	return t
}

func (t *twister) next() uint32 {
	at := func(offset int) uint32 { return t.state[(t.index+offset)%len(t.state)] }
	joined := at(0)&(1<<31) | at(1)&(1<<31-1)
	y := at(397) ^ joined>>1 ^ (joined&1)*0x9908b0df
	t.state[t.index] = y
	t.index = (t.index + 1) % len(t.state)

	y ^= y >> 11
	y ^= y << 7 & 0x9d2c5680
	y ^= y << 15 & 0xefc60000
	return y ^ y>>18
}
