// Sphinx gives a section whose heading is the query the same score as a page with one of its words in any heading.
Scorer.score = ([, , , , score, , kind]) => (kind === "title" ? score + 1 : score);
