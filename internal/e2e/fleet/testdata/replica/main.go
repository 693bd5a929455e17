// Command replica is a minimal replicated service for tests. Once it has caught up, it
// responds with its name and with what the given files contained when it started.
//
//	replica [flags] ADDRESS NAME [FILE...]
package main

import (
	"flag"
	"fmt"
	"log"
	"net/http"
	"os"
	"strings"
	"time"
)

func main() {
	catchUp := flag.Duration("catch-up", 1500*time.Millisecond, "simulated time to copy data from the other replicas")
	crashAfter := flag.Duration("crash-after", 0, "exit with an error after this time")
	flag.Parse()
	began, response := time.Now(), flag.Arg(1)
	for _, name := range flag.Args()[2:] {
		text, err := os.ReadFile(name)
		if err != nil {
			log.Fatal(err)
		}
		response += " " + strings.TrimSpace(string(text))
	}
	log.Print("started ", response)
	if *crashAfter > 0 {
		time.AfterFunc(*crashAfter, func() { log.Fatal("crashed") })
	}
	behind := func(w http.ResponseWriter) bool {
		if time.Since(began) < *catchUp {
			http.Error(w, "catching up", http.StatusServiceUnavailable)
			return true
		}
		return false
	}
	http.HandleFunc("/up", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("/caught-up", func(w http.ResponseWriter, _ *http.Request) { behind(w) })
	http.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) {
		if !behind(w) {
			fmt.Fprint(w, response)
		}
	})
	log.Fatal(http.ListenAndServe(flag.Arg(0), nil))
}
