//! The rule for words in searches: a word is a run of letters and digits with their marks. Words are equal if they
//! differ only in case, or in Unicode's form of the same letters.

use caseless::Caseless as _;
use unicode_normalization::UnicodeNormalization as _;
use unicode_normalization::char::is_combining_mark;
use unicode_segmentation::UnicodeSegmentation as _;

/// Returns the words of a text, in the form in which they are compared. Each has a space at both ends. Scripts without
/// spaces, such as Chinese and Thai, also get one between their letters, because a word may begin at any of them.
pub(super) fn words(text: &str) -> impl Iterator<Item = String> {
    // Split before folding, which would turn a sign such as ™ into a part of its neighbour.
    let runs = text.split(|next: char| !next.is_alphanumeric() && !is_combining_mark(next) && !is_invisible(next));
    runs.filter(|run| !run.is_empty()).filter_map(|run| {
        if run.is_ascii() {
            return Some(format!(" {} ", run.to_ascii_lowercase()));
        }
        let (run, mut parts) = (folded(run), Vec::new());
        for part in run.unicode_words() {
            // Unicode's rule keeps Katakana together, although Japanese joins such words without spaces.
            if part.starts_with(|first: char| ('\u{30a0}'..='\u{30ff}').contains(&first)) {
                parts.extend(part.graphemes(true));
            } else {
                parts.push(part);
            }
        }
        (!parts.is_empty()).then(|| format!(" {} ", parts.join(" ")))
    })
}

/// Returns a text that contains a result of [`words`] only if `text` has that word.
pub(super) fn searchable(text: &str) -> String {
    words(text).collect()
}

/// Applies Unicode's compatibility caseless matching. Turkish pairs `I` with `ı`, and `İ` with `i`. The language of a
/// text is not known, so all four are one letter.
fn folded(run: &str) -> String {
    let letters = run.chars().filter(|next| !is_invisible(*next)).skip_while(|next| is_combining_mark(*next));
    let mut all = String::new();
    for next in letters.nfd().default_case_fold().nfkd().default_case_fold().nfkd() {
        match next {
            'ı' => all.push('i'),
            '\u{307}' if all.ends_with('i') => {}
            _ => all.push(next),
        }
    }
    all.as_str().nfc().collect()
}

/// Whether a character only guides the layout of a word: a soft hyphen, a joiner, a direction, or a glyph's variant.
fn is_invisible(next: char) -> bool {
    matches!(
        u32::from(next),
        0xad | 0x34f | 0x61c | 0x180b..=0x180f | 0x200c..=0x200f | 0x2060 | 0xfe00..=0xfe0f | 0xfeff | 0xe0100..=0xe01ef
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finds(searched: &str, text: &str) -> bool {
        assert!(words(searched).next().is_some(), "{searched}");
        words(searched).all(|word| searchable(text).contains(&word))
    }

    #[test]
    fn case_punctuation_and_unicode_forms_do_not_matter() {
        for (searched, text) in [
            ("2X störung", "Drucker-STÖRUNG, 2x!"),
            ("b\u{fc}ro", "Bu\u{308}ro.pdf"),
            ("BU\u{308}RO", "B\u{fc}ro"),
            ("STRASSE", "Straße"),
            ("straße", "STRAẞE"),
            ("iade", "İade"),
            ("IŞIK", "ışık"),
            ("οδοσ", "ΟΔΟΣ οδός"),
            ("file 12", "ﬁle １２"),
            ("acme", "Acme™"),
            ("drucker", "Dru\u{ad}cker"),
            ("x", "=\u{338}x"),
            ("한글", "\u{1112}\u{1161}\u{11ab}\u{1100}\u{1173}\u{11af} 문서"),
            ("हिन्दी", "यह हिन्दी है"),
            ("打印机 iphone", "我的iPhone和打印机坏了"),
            ("プリンター", "ﾌﾟﾘﾝﾀｰが故障"),
            ("プリンター", "レーザープリンターが故障"),
            ("เครื่องพิมพ์", "เครื่องพิมพ์เสีย"),
        ] {
            assert!(finds(searched, text), "{searched} in {text}");
        }
    }

    #[test]
    fn parts_of_words_and_other_accents_are_not_found() {
        for (searched, text) in [
            ("sume", "Re\u{301}sume\u{301}"),
            ("resume", "Résumé"),
            ("print", "Printer"),
            ("दी", "हिन्दी"),
            ("机打", "打印机"),
            ("打印", "打, 印"),
        ] {
            assert!(!finds(searched, text), "{searched} in {text}");
        }
        assert_eq!(searchable("?! \u{301} \u{ad} ❤\u{fe0f}"), "");
    }
}
