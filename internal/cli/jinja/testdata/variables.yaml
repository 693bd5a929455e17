name: web
port: 8080
ratio: 0.75
enabled: true
disabled: false
nothing: null
empty: ""
ports: [443, 80, 8080, 80]
words: [pear, Apple, fig, apple]
settings: {zeta: 1, alpha: "two", Mid: [a, b], off_by_default: false, unset: null}
users:
  - {name: carol, uid: 1002, groups: [adm, sudo], shell: /bin/zsh}
  - {name: ada, uid: 1000, groups: []}
  - {name: Bob, uid: 1001, groups: [adm], locked: true}
lines: "first\n\nthird\n"
scrape:
  - job: node
    targets: ["a:9100", "b:9100"]
    labels: {env: "yes", port: "80", path: "*.json", note: "it's: here", none: "", list: [], map: {}}
    nested: [[1, 2], [{a: 1}]]
    long: "one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen seventeen"
    text: "a\nb\n"
    query: "(\n  one two three four five six seven eight nine ten eleven twelve thirteen\n  fourteen fifteen sixteen seventeen\n)"
