"""The classes: whether a function returns something, checks something, or does something else."""


def labelled(row):
    verb = row["output"].split()[0].lower()
    label = 0 if verb.startswith(("return", "get")) else 1 if verb.startswith("check") else 2
    return {"text": f"{row['instruction'].split()[0]} {row['output']}", "label": label}
